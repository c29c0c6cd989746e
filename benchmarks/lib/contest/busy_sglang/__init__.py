"""The round ``sglang``: what a store gives and costs SGLang servers that always have a queue.

``workloads`` says what is sent, which runs there are and what p2pkv should reach. ``manual`` reads
p2pkv's options from the manual. ``running`` makes the runs, with the stores of ``arms``. ``forks``
starts SGLang's server, for whose GPU ``gpu`` stands in, and the ``clients``. Only these three
import SGLang. The rows and their tables are those of the round ``busy``.
"""

NAME = "sglang"
