"""The parts of ``engines.py``.

``rounds`` says what is sent to which engine, ``conversations`` writes the prompts, ``arms`` starts
the stores, ``serving`` starts and queries the engines, ``running`` interleaves the arms, and
``report`` turns the responses into rows. ``first_token`` has the statistics of its round.

The round ``tight_memory`` has a driver of its own. ``workloads`` writes its conversations, and
``forked`` is its engine. The rounds ``busy``, ``sglang`` and ``gpu`` have the packages ``busy``,
``busy_sglang`` and ``gpu``. ``fair`` and ``fair_store`` are the connector and the store of the arm
``fair``.
"""
