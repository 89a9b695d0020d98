#!/bin/sh
# Writes DIR/initrd.img: the tiny guest's initrd with Debian's qemu-ga as its guest agent.
#
#   tests/scripts/qemu-ga-initrd.sh INITRD DIR
set -eu

mkdir -p "$2"
cd "$2"
# Installing the package would start a guest agent on this machine, so only unpack it.
agent=package/usr/sbin/qemu-ga
if [ ! -x $agent ]; then
    apt-get -q -o APT::Sandbox::User=root download qemu-guest-agent
    dpkg-deb -x qemu-guest-agent_*.deb package
fi
rm -rf root
mkdir -p root/bin root/sbin root/var/run
cp $agent root/bin/
# QEMU depends on the same libraries, so this machine has them.
ldd $agent | grep -o '/[^ ]*' | xargs cp -L --parents -t root
cat >root/bin/agent <<'END'
#!/bin/sh
for module in failover net_failover virtio_net; do insmod /lib/$module.ko; done
ip address add 192.0.2.9/24 dev eth0
exec qemu-ga -p "$1" -t /var/run
END
# This guest accepts a shutdown request and never completes it.
printf '#!/bin/sh\n' | tee root/sbin/shutdown >root/sbin/hwclock
chmod +x root/bin/agent root/sbin/*
# Linux unpacks concatenated archives in order.
(cd root && find . | cpio --quiet -o -H newc | gzip -1) | cat "$1" - >initrd.img
