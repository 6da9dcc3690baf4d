"""The reports of a run: an HTML page, plain text and JUnit XML. Only ``files`` does I/O."""
