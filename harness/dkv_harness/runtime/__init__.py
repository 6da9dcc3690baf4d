"""Process and operating system support for the testbed: signals, the terminal, clocks and Linux system calls."""
