"""The connector in vLLM's scheduler, which decides what is loaded and what is saved."""
