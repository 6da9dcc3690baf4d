"""The ``Contender`` classes of the systems that ``bench`` measures, and a load generator that works with any
adapter.
"""
