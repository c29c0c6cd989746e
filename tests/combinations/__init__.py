"""Tests the whole product in random combinations of features and failures; see README.md."""
