"""The lifecycle of one node: wiring its components, starting, joining a cluster, reporting status and stopping."""
