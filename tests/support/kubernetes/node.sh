# The first process of a node, in PID, mount, UTS and cgroup namespaces of its own: node.sh NAME FOLDER KUBELET FLAG...
set -eu
[ $$ = 1 ] || { echo "this would change the machine's mounts: it runs only in a node's namespaces" >&2; exit 1; }
hostname "$1"
cd "$2"

hierarchies=$(cut -d: -f2 /proc/self/cgroup)
umount --recursive /sys
mount -t sysfs sysfs /sys
for folder in /sys/fs/cgroup /run /var/lib; do mount -t tmpfs tmpfs $folder; done
for hierarchy in $hierarchies; do
    mount --mkdir -t cgroup -o "${hierarchy/name=/none,name=}" cgroup "/sys/fs/cgroup/${hierarchy#name=}"
done
mkdir kubelet log
mount --mkdir --bind kubelet /var/lib/kubelet
mount --bind log /var/log

# A kubelet insists on these settings, which are the whole machine's. It is shown plain files instead.
while read -r setting value; do
    echo "$value" >"/run/${setting##*/}"
    mount --bind "/run/${setting##*/}" "/proc/sys/$setting"
done <<END
kernel/keys/root_maxbytes 25000000
kernel/keys/root_maxkeys 1000000
kernel/panic 10
kernel/panic_on_oops 1
vm/overcommit_memory 1
vm/panic_on_oom 0
END

mount --make-rshared /
containerd --config containerd.toml >containerd.log 2>&1 &
until [ -S containerd.sock ]; do sleep 0.1; done
"${@:3}" &
wait
