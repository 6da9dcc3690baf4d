"""Connections to nodes: name resolution, connecting, TLS, HTTP/1.1 and the connection pools."""
