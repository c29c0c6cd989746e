"""The lines that ``p2pkv drain`` and ``p2pkv leave`` print while they wait."""

from p2pkv.commands.drain_progress import DrainProgress

TIB, RATE = 1 << 40, 512 << 20


def test_the_eta_uses_the_configured_rate_first_and_then_the_observed_progress():
    progress = DrainProgress(128, 27 * TIB, RATE)
    assert progress.line(128, 1).endswith("about 27.0 TiB; about 15 h left")
    assert progress.line(96, 10 * 3600) == (
        "32 of 128 buckets have moved, and the others hold about 20.2 TiB; about 30 h left"
    )
    assert progress.line(96, 50 * 3600).endswith("unknown")


def test_the_time_limit_is_shown_if_it_expires_before_the_eta():
    assert DrainProgress(128, TIB, RATE, 600).line(128, 60).endswith("will be dropped in 9 min")
    assert DrainProgress(128, TIB, RATE, 6000).line(128, 60).endswith("33 min left")


def test_the_interval_between_progress_lines_doubles_up_to_a_minute():
    progress = DrainProgress(8, 0, RATE)
    assert [s for s in range(200) if progress.line(8, s)] == [1, 2, 4, 8, 16, 32, 64, 124, 184]
