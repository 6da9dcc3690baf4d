"""The protocols that ``closed_loop`` speaks, one a file. Pure: requests and bytes in, bytes and outcomes out."""
