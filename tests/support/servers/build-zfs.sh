#!/bin/sh
# Builds Debian's ZFS module for the kernel $1, and packs it with its tools into zfs.tar.
# It runs in a temporary root file system of a server, which has the kernel's headers.
set -eu

sed -n 's/ main$/ contrib/p' /etc/apt/sources.list >/etc/apt/sources.list.d/contrib.list
apt-get --quiet update
apt-get --quiet --yes --no-install-recommends install zfs-dkms zfsutils-linux zfs-zed
dkms autoinstall --kernelver "$1"

{
    dpkg-query --show --showformat='${db:Status-Status} ${source:Package} ${Package}\n' |
        sed -n '/zfs-dkms$/d; s/^installed zfs-linux //p' | xargs dpkg --listfiles | grep '^/[^.]'
    find /etc/zfs /etc/systemd/system -path '*zfs*' -o -name zed.service
    find "/usr/lib/modules/$1/updates" "/usr/lib/modules/$1"/modules.*
} | sort --unique | tar --create --no-recursion --ignore-failed-read --files-from=- --file=zfs.tar
