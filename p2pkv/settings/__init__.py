"""Parses settings and reads them from their sources. ``p2pkv.config`` defines them."""
