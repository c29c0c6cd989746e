"""Implements the disk tier below a node's memory.

In this package, a *block* is the on-disk copy of any value, not a KV cache block. The tier has
these limits:

* A write that deletes or replaces a value on disk must *invalidate* its block. For a write-once
  value or a range, it waits for a sync of the drive. For other values, only a bucket's first such
  write in 30 s waits, and a power failure drops all of the bucket's values that are not write-once.
* The tier is disabled at the first I/O error, when a sync takes 30 s, or when none of a drive's
  pending reads finishes for 30 s. Client writes then wait, for at most about 6 s, until the failure
  is recorded on the drive, in the node's state directory or in etcd.
* A bucket loses its blocks if it has more than 256 KiB of range tombstones (records of
  ``delete_range`` calls), or if its node crashes while it has more than 4 KiB. The tombstones are
  applied and removed about once a second. A tenant that creates too many loses only its own blocks
  in the bucket, unless the node crashes before they are removed.
* A bucket loses its blocks if its backup is killed between being promoted and serving the bucket,
  and no other replica runs.
* Anti-entropy does not repair values that the primary has only on disk. A backup serves reads only
  from memory.
* A change of a value's time to live or hard pin needs 32 bytes in the marks file. If the drive has
  no space for them, the block is dropped.
* Values received in a bucket transfer do not count against ``disk_writes_per_day``.
* Tenants' guaranteed quotas are scaled to at most 75 % of the disk in total, so that each new block
  causes on average at most three rewrites of guaranteed blocks.
"""
