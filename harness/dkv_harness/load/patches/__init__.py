"""The only code that patches Locust, gevent or their HTTP clients, or that uses their private attributes.

Each patch explains why no public hook is sufficient. ``parts`` lists all attributes that the patches need, and checks
at startup that they exist.
"""
