"""The fingerprint of an engine and the names of its blocks, of which keys are made."""
