"""Turns on asynchronous scheduling, which is vLLM's default on a GPU but is disabled on a CPU."""

CONFIRMATION = "the test engine uses asynchronous scheduling"


def require_async_scheduling():
    """Keeps vLLM's GPU default in this process, and fails any engine that starts without it."""
    from vllm.config import SchedulerConfig
    from vllm.platforms.cpu import CpuPlatform

    update_config = CpuPlatform.check_and_update_config.__func__
    scheduler_class = SchedulerConfig.get_scheduler_cls

    def keep_default(platform, config):
        default = config.scheduler_config.async_scheduling
        update_config(platform, config)
        config.scheduler_config.async_scheduling = default

    def checked_class(config):
        from vllm.v1.core.sched.async_scheduler import AsyncScheduler

        chosen = scheduler_class(config)
        assert config.async_scheduling, "vLLM has disabled asynchronous scheduling"
        assert issubclass(chosen, AsyncScheduler), chosen
        print(CONFIRMATION, flush=True)
        return chosen

    CpuPlatform.check_and_update_config = classmethod(keep_default)
    SchedulerConfig.get_scheduler_cls = checked_class
