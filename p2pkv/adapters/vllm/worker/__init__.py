"""The connector in each of vLLM's workers, which moves blocks between its cache and the store."""
