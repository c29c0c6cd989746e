"""A disk that is prepared for a handover has all its blocks, and a note that can be withdrawn."""

from types import SimpleNamespace

import pytest
from test_crash_consistency import Drive, keys_of, write, write_durably

from p2pkv._native.library import lib
from p2pkv.protocol.replica_messages import SyncSession
from p2pkv.store.recovery import Lineage, Recovery, Succession, note_of, served_in
from p2pkv.store.succession import Successor

LINEAGE, SESSION, SUCCESSION = Lineage("", 0), SyncSession(4), Succession(1, 5, 1)


def recovery_of(disk):
    return Recovery(disk, "blocks on disk", lambda: LINEAGE, 1)


def successor_of(disk):
    disk.set_note(0, note_of(LINEAGE, 0))
    return Successor(SimpleNamespace(disk=disk, recovery=recovery_of(disk)), 0)


def prepare(successor, disk):
    while not successor.prepare(SESSION, SUCCESSION, is_final=False):
        disk.work(0)


def after_a_power_cut(drive):
    """Returns the keys, and the epoch through which they count as current if etcd promoted it."""
    with drive.opened() as disk:
        recovery_of(disk).confirm_succession(0, SUCCESSION)
        return keys_of(disk), served_in(disk.note(0))


@pytest.fixture
def drive():
    return Drive()


def test_the_first_step_waits_for_the_blocks_in_write_buffers(drive):
    with drive.opened() as disk:
        successor = successor_of(disk)
        write(disk, b"k")
        for _ in range(3):
            assert not successor.prepare(SESSION, SUCCESSION, is_final=False)
            disk.settle()
        disk.flush()
        while not successor.prepare(SESSION, SUCCESSION, is_final=False):
            disk.settle()
        drive.power_cut(kept=0)
    assert after_a_power_cut(drive) == ({b"k"}, 5)


def test_the_final_step_waits_only_if_a_block_has_changed(drive):
    with drive.opened() as disk:
        successor = successor_of(disk)
        write_durably(disk, b"k", b"deleted")
        prepare(successor, disk)
        assert successor.prepare(SESSION, SUCCESSION, is_final=True)
        disk.invalidate(0, b"deleted")
        assert not successor.prepare(SESSION, SUCCESSION, is_final=True)
        assert not successor.prepare(SESSION, SUCCESSION, is_final=False), "no second pause yet"
        disk.settle()
        assert successor.prepare(SESSION, SUCCESSION, is_final=True)
        drive.power_cut(kept=0)
    assert after_a_power_cut(drive) == ({b"k"}, 5)


def test_a_withdrawal_is_done_once_it_would_survive_a_power_cut(drive):
    with drive.opened() as disk:
        successor = successor_of(disk)
        write_durably(disk, b"k")
        prepare(successor, disk)
        assert not successor.withdraw(SESSION.epoch)
        disk.settle()
        assert successor.withdraw(SESSION.epoch)
        drive.power_cut(kept=0)
    assert after_a_power_cut(drive) == ({b"k"}, 0)


def test_a_later_failover_does_not_wait_for_an_earlier_handover(drive):
    with drive.opened() as disk:
        successor = successor_of(disk)
        prepare(successor, disk)
        assert successor.withdraw(SESSION.epoch + 2)


def test_the_final_step_waits_for_a_replaced_write_once_block_only_once_it_is_deleted(drive):
    with drive.opened() as disk:
        successor = successor_of(disk)
        write_durably(disk, b"k")
        prepare(successor, disk)
        lib.p2pkv_disk_invalidate_for_write_once(disk._disk, 0, b"k", 1)
        assert disk.pending_sync
        assert successor.prepare(SESSION, SUCCESSION, is_final=True)
        disk.invalidate(0, b"k")
        assert not successor.prepare(SESSION, SUCCESSION, is_final=True)


def test_a_failover_does_not_wait_for_a_note_that_was_never_written(drive):
    with drive.opened() as disk:
        successor = successor_of(disk)
        write(disk, b"k")
        assert not successor.prepare(SESSION, SUCCESSION, is_final=False)
        assert successor.withdraw(SESSION.epoch)
