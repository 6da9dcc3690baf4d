"""The client protocols of ``closed_loop``, one per module. Pure: they only encode requests and parse replies."""
