"""What the testbed needs of its process and its machine: signals, the terminal, a clock, and calls of Linux."""
