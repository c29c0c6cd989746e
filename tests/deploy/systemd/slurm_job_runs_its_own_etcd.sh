# The Slurm job starts etcd and a node, runs its command, and leaves nothing. Slurm's own programs are
# stand-ins for a job on one host.
source tests/deploy/in_systemd.sh
source tests/deploy/joined_hosts.sh
add_user
tar -c deploy/slurm scripts/launch_node.sh | on tar -x --no-same-owner -C /src
on bash -e <<'END'
cd /opt/p2pkv/bin
cat >srun <<'SRUN'
#!/bin/bash
while [[ $1 == --* ]]; do shift; done
[[ $1 != scripts/* ]] || echo $$ >~/step
exec "$@"
SRUN
printf '#!/bin/sh\nexec cp "$@"\n' >sbcast
printf '#!/bin/sh\nkill -INT $(cat ~/step)\n' >scancel
chmod +x srun sbcast scancel
END
job() {
    in_client env -C /src SLURM_JOB_ID=7 SLURM_JOB_NUM_NODES=1 P2PKV_MEMORY_LIMIT_BYTES=128MiB \
        bash deploy/slurm/p2pkv.sbatch "$@"
}
said=$(job sh -c 'p2pkv put greeting hello --timeout 60 >&2 && p2pkv get greeting')
expect "the job's value" "$said" = hello
expect "folders of the job" "$(on find /tmp -name 'p2pkv*')" = ""
not says :7479 on ss -Hltn
