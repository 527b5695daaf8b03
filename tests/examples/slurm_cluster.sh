#!/bin/bash
# A real SLURM cluster on one Linux machine, for tests. Needs root, Debian, iproute2 and util-linux.
#
#   slurm_cluster.sh FOLDER unpack              download SLURM; the tests look for it in build/slurm
#   slurm_cluster.sh FOLDER up [NODES]          start `head` and node1, node2, … (default: 4)
#   slurm_cluster.sh FOLDER on MACHINE COMMAND  run a command there, such as `on head sbatch job.sh`
#   slurm_cluster.sh FOLDER crash NODE          pull its cable, then end all its processes
#   slurm_cluster.sh FOLDER boot NODE           start it again
#   slurm_cluster.sh FOLDER down                end everything
#
# Each machine has its own network, host name, process numbers and /dev/shm; the disk is shared. No route leads out of the
# cluster. SLURM is unpacked into FOLDER, not installed: with `srun` on the PATH, Lightning warns in every other training.
# With OWN_NAME=127.0.1.1, each machine that starts finds this address for its own name, as a fresh Debian or Ubuntu does.
set -euo pipefail
script=$(realpath "$0") folder=$(realpath -m "$1") action=$2
shift 2
export SLURM_CONF=$folder/slurm.conf

address() { [ "$1" = head ] && echo 10.77.0.254 || echo "10.77.0.${1#node}"; }

first_process() { # of a machine; fails if the number in its file now belongs to another program
  local parent
  parent=$(cat "$folder/$1.pid" 2>/dev/null) && grep -qaF "$folder" "/proc/$parent/cmdline" 2>/dev/null && pgrep -P "$parent"
}

on() { nsenter --target "$(first_process "$1")" --net --uts --mount --ipc --pid env -C "$PWD" "${@:2}"; }

unpack() {
  mkdir -p "$folder/packages" && cd "$folder/packages"
  apt-get install --simulate --no-install-recommends slurmctld slurmd slurm-client munge |
    awk '/^Inst/ {print $2}' | xargs -r apt-get download -qq
  mkdir -p "$folder/root/usr"
  for package in *.deb; do [ ! -e "$package" ] || dpkg -x "$package" "$folder/root"; done
  for name in "$folder"/root/usr/sbin/*-wlm; do [ ! -e "$name" ] || ln -s "${name##*/}" "${name%-wlm}"; done
}

configure() {
  head -c 128 /dev/urandom > "$folder/munge.key" && chmod 600 "$folder/munge.key"
  echo CgroupPlugin=cgroup/v1 > "$folder/cgroup.conf" # loaded, but not used; v2 would need systemd
  echo "hosts: files" > "$folder/nsswitch.conf"
  { echo 127.0.0.1 localhost; for name in head $(seq -f node%g "$1"); do echo "$(address "$name") $name"; done; } > "$folder/hosts"
  cat > "$SLURM_CONF" <<END
ClusterName=test
SlurmctldHost=head($(address head))
SlurmUser=root
AuthInfo=socket=$folder/munge.socket,cred_expire=10
StateSaveLocation=$folder/state
SlurmdSpoolDir=$folder/state/%n
SlurmctldPidFile=$folder/state/head.pid
SlurmdPidFile=$folder/state/%n.pid
SlurmctldLogFile=$folder/slurmctld.log
SlurmdLogFile=$folder/slurmd.%n.log
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
MpiDefault=none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SchedulerParameters=sched_interval=2,bf_interval=2,batch_sched_delay=0
SlurmdParameters=config_overrides
SlurmdTimeout=20
ReturnToService=2
NodeName=node[1-$1] NodeAddr=10.77.0.[1-$1] CPUs=4 RealMemory=1000
PartitionName=all Nodes=ALL Default=YES MaxTime=INFINITE State=UP
END
}

init() { # the first process of a machine; all others end with it
  hostname "$1"
  sed "s/.* $1\$/${OWN_NAME:-$(address "$1")} $1/" "$folder/hosts" > "$folder/$1.hosts"
  mount --bind "$folder/$1.hosts" /etc/hosts
  mount --bind "$folder/nsswitch.conf" /etc/nsswitch.conf
  mount -t overlay overlay -o "lowerdir=$folder/root/usr:/usr" /usr
  mount -t tmpfs tmpfs /dev/shm
  ip link set lo up
  touch "$folder/$1.ready"
  while true; do sleep 3600 & wait; done
}

start() {
  rm -f "$folder/$1.ready"
  setsid unshare --net --uts --mount --ipc --pid --fork --kill-child --mount-proc "$script" "$folder" init "$1" \
    < /dev/null > "$folder/$1.log" 2>&1 &
  echo $! > "$folder/$1.pid"
  for _ in $(seq 100); do [ -e "$folder/$1.ready" ] && return; sleep 0.1; done
  cat "$folder/$1.log" >&2 && return 1
}

boot() {
  start "$1"
  nsenter --target "$(first_process head)" --net ip link add "$1" type veth peer name eth0 netns "$(first_process "$1")"
  on head ip link set "$1" master eth0 up
  on "$1" ip address add "$(address "$1")/24" dev eth0
  on "$1" ip link set eth0 up
  on "$1" slurmd -b -N "$1"
}

halt() {
  local first
  if first=$(first_process "$1"); then kill -KILL "$first"; fi
  rm -f "$folder/$1.pid"
}

case $action in
  up)
    if first_process head > /dev/null; then echo "the cluster is running" >&2 && exit 1; fi
    [ -d "$folder/root" ] || (unpack)
    rm -rf "$folder/state" && mkdir -p "$folder/state"
    configure "${1:-4}"
    start head
    on head ip link add eth0 type bridge
    on head ip address add "$(address head)/24" dev eth0
    on head ip link set eth0 up
    on head munged --force --key-file "$folder/munge.key" --socket "$folder/munge.socket" --log-file "$folder/munge.log" \
      --pid-file "$folder/state/munge.pid" --seed-file "$folder/state/munge.seed" 2> /dev/null
    on head slurmctld -c
    for node in $(seq -f node%g "${1:-4}"); do boot "$node"; done
    for _ in $(seq 60); do [ "$(on head sinfo -h -t idle -o %D)" = "${1:-4}" ] && exit; sleep 1; done
    echo "the nodes have not registered: see the logs in $folder" >&2 && exit 1
    ;;
  crash) on head ip link delete "$1" && halt "$1" ;;
  down) for file in "$folder"/*.pid; do halt "$(basename "$file" .pid)"; done ;;
  unpack | on | boot | init) "$action" "$@" ;;
  *) sed -n '2,9s/^# \?//p' "$script" >&2 && exit 2 ;;
esac
