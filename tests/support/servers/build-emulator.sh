#!/bin/sh
# Builds the emulator of the virtual servers: Debian's source of QEMU, with emulator.patch.
# It runs in a temporary root file system, in a directory that has the patch.
set -eu

sed -n 's/^deb /deb-src /p' /etc/apt/sources.list >/etc/apt/sources.list.d/source.list
apt-get --quiet update
apt-get --quiet source qemu
cd qemu-*/
patch --strip=1 --input=../emulator.patch

# The build has only the devices in server.py, which shortens it.
printf 'CONFIG_%s=y\n' Q35 VTD PCIE_PORT NVME_PCI WDT_IB6300ESB ISA_IPMI_KCS IPMI_LOCAL \
    VIRTIO_PCI VIRTIO_BLK VIRTIO_NET VIRTIO_RNG >configs/devices/x86_64-softmmu/server.mak
./configure --target-list=x86_64-softmmu --without-default-features --without-default-devices \
    --with-devices-x86_64=server --enable-tcg --enable-coroutine-pool --disable-download \
    --disable-debug-info --disable-werror --disable-install-blobs --disable-relocatable \
    --firmwarepath=/usr/share/qemu:/usr/share/seabios
ninja -C build qemu-system-x86_64
mv build/qemu-system-x86_64 ..
