"""The only code that changes Locust, gevent or their HTTP clients, or that uses their private parts.

Each patch says why no public hook serves. ``parts`` lists all that they need, and checks it at the start.
"""
