"""The handlers, which give gossip and All-Reduce one interface (read base.py first)."""
