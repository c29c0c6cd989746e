"""This process and its machine: other processes, forks, descriptors, limits on memory."""

SHM_DIRECTORY = "/dev/shm"
