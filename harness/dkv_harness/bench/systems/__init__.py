"""Each system that ``bench`` measures has its contender here, and its load generator if it needs its own."""
