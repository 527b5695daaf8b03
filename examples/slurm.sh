#!/bin/bash
# Run a training with `min_replicas` under SLURM, and restart tasks that fail: sbatch slurm.sh train.py [ARGUMENTS]
#SBATCH --nodes=3 --ntasks-per-node=1 --no-kill
export LIGHTNING_GOSSIP_RUN=$SLURM_JOB_ID MASTER_ADDR=$(hostname) TORCHELASTIC_USE_AGENT_STORE=True

# The store prints its port, a free one. It stays until the job ends, for tasks that restart late.
exec 3< <(exec lightning-gossip store --host "$MASTER_ADDR" --port 0 --stay)
trap "kill $! 2> /dev/null" EXIT
read -r -u 3 MASTER_PORT || exit 1
export MASTER_PORT
echo "to join: LIGHTNING_GOSSIP_RUN=$LIGHTNING_GOSSIP_RUN MASTER_ADDR=$MASTER_ADDR MASTER_PORT=$MASTER_PORT"

# With the traps, the shell waits for Python, which gets SLURM's signals too.
srun --no-kill --kill-on-bad-exit=0 bash -c '
  trap : USR1
  trap "exit 143" TERM
  for ((restarts = 0; ; restarts++)); do
    python "$@" && exit
    code=$?
    ((restarts < ${RESTARTS:-3})) || exit $code
    sleep 1
  done' task "$@"
