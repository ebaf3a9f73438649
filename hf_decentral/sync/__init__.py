"""How workers stay together: gossip, All-Reduce, and what both need."""
