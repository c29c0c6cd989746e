"""This process and its machine: other processes, forks, descriptors, limits on memory."""

from pathlib import Path

SHM_DIRECTORY = "/dev/shm"
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
"""Linux draws its content at each boot, and shows the same to all containers."""
