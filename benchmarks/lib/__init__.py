"""The code that the benchmarks import. Nothing here is run by hand."""
