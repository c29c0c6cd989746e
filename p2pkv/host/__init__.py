"""Operating system helpers: processes, forks, file descriptors and memory limits.

They import nothing of p2pkv but its errors, types and clock.
"""

from pathlib import Path

SHM_DIRECTORY = "/dev/shm"
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
"""Linux fills this file with a random id at each boot. All containers of a host see the same id."""
