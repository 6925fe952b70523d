"""Each kind of move works under enforcing AppArmor, in directories and on LVM (I56).

The hosts are User Mode Linux machines with real iSCSI, LVM, libvirt, QEMU and swtpm. QEMU runs as
the distribution's unprivileged user.
"""
