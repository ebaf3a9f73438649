"""Published averaging methods, for comparisons with the paper's.

Nothing imports them directly: the table in ``sync/gossip/averaging/`` loads one when a setting names it.
Each module's docstring has its formulas and limits.
"""
