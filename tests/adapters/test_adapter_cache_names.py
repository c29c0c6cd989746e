"""The public names of ``Cache``. All of them are released, so none may go, and few should come."""

import re
import socket

from p2pkv import Client
from p2pkv.adapters.cache import Cache

DOCUMENTED = """
    connect announce announce_update flush close
    match exists finished load store get sizes delete
    submit_exists submit_presence submit_prefetch submit_load submit_store
    ask submit_ask count patience client config
    why_miss figures usage
"""
FOR_ADAPTERS = """
    exists_by note_computed present read peek submit_lookup survey_soon failing_nodes
    calls host survey savings counts_savings pace store_pool load_pool fetch_pool offer_pool
"""
"""This list should not grow. What an adapter needs next belongs to a class of its own."""


def test_each_public_name_is_documented_or_meant_for_adapters():
    with socket.socket() as nobody:  # No node has to answer.
        nobody.bind(("127.0.0.1", 0))
        with Cache(Client(seeds=f"tcp://127.0.0.1:{nobody.getsockname()[1]}"), owned=True) as cache:
            public = {name for name in dir(cache) if not name.startswith("_")}
    assert public == {*DOCUMENTED.split(), *FOR_ADAPTERS.split()}


def test_the_class_lists_the_documented_names():
    table = Cache.__doc__.partition("These names are for any program")[2]
    assert re.findall(r"``(\w+)``", table) == DOCUMENTED.split()
