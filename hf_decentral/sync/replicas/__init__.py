"""What gossip and All-Reduce both need: a worker's parameters, and checks that the workers agree."""
