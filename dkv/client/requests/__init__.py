"""What a client asks and how it reads the answer: arguments, calls, replies. Nothing here does I/O."""
