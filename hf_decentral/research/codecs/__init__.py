"""Codecs of the published methods: sparse, low-rank and modulo messages."""
