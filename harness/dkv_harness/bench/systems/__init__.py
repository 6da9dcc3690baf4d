"""The ``Contender`` classes of the systems that ``bench`` measures, and the load generator for adapters."""
