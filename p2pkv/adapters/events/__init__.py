"""Finds out which blocks of the store an engine must report to routers. See docs/routers.md.

    watching  is told what the engine has saved or found, and asks the nodes what has left them
    ledger    remembers what routers have been told, so that each block comes once and goes once

Begin reading at ``Watcher``, whose results an adapter turns into the events of its engine.
"""
