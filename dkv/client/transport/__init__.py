"""Connections to nodes: names, dialling, TLS, HTTP/1.1 and the pools."""
