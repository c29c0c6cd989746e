"""How settings are written, and where they are read from. ``p2pkv.config`` defines them."""
