#!/bin/bash
# Makes this machine part of a pool: puts into place what was written for it, and starts its programs. `vmpool pool init` and
# `join` call it. Can be run again, with the same files or newer ones. With / as the folder the files are in place already, from
# a backup.
# Usage: sudo deploy/install.sh FOLDER
#        sudo deploy/install.sh --check [host]    only says whether something is missing
#        sudo deploy/install.sh --libvirt         only sets up libvirt, as after an update
set -euo pipefail
# Whatever root's own is: the master and QEMU are other users, and must reach what is put into place here.
umask 022

readonly HOME_FOLDER=/opt/vmpool
# What this machine had of its own where the pool's certificates are. It comes back when the package is purged.
readonly BEFORE=/etc/pki/before-vmpool

die() {
    echo "install: $*" >&2
    exit 1
}

keep_own_certificates() {
    [[ ! -d $BEFORE ]] || return 0
    local file own=()
    cd /etc/pki
    for file in CA/{cacert,cacrl}.pem libvirt/{clientcert,private/clientkey}.pem \
        qemu/{ca-cert,ca-crl,server-cert,server-key,client-cert,client-key,dh-params}.pem; do
        [[ ! -e $file ]] || own+=("$file")
    done
    rm -rf "$BEFORE.draft"
    mkdir -m 700 "$BEFORE.draft"
    if [[ -n ${own[*]} ]]; then
        cp --archive --parents "${own[@]}" "$BEFORE.draft"
        say "this machine's own certificates for libvirt are in $BEFORE, and come back when it has left the pool: ${own[*]}"
    fi
    mv "$BEFORE.draft" "$BEFORE"
    rm -f "${own[@]}"
}

# Other hosts' guests arrive by the agent. libvirt itself would let every machine of the pool do everything here. Guests do not
# notice.
keep_others_from_libvirt() {
    local daemon
    for daemon in libvirtd virtproxyd; do
        systemctl is-active --quiet "$daemon-tls.socket" || continue
        [[ ! -d $BEFORE ]] || touch "$BEFORE/$daemon-tls.socket"
        systemctl disable --quiet --now "$daemon-tls.socket"
        systemctl restart "$daemon.service"
        say "nobody manages this machine by qemu+tls:// while it is in the pool: use qemu+ssh://"
    done
}

# The agent knows what has failed by libvirt's words, which are those of the system's language.
have_libvirt_speak_english() {
    local daemon settings
    for daemon in libvirtd virtqemud virtstoraged; do
        settings=/etc/systemd/system/$daemon.service.d/vmpool.conf
        [[ ! -f $settings ]] || continue
        mkdir -p "${settings%/*}"
        printf '[Service]\nEnvironment=LC_ALL=C.UTF-8 LANGUAGE=C\n' >"$settings"
        systemctl daemon-reload
        ! systemctl is-active --quiet "$daemon.service" || systemctl restart "$daemon.service"
    done
}

# `vmpool pool init` and `join` pass on what is said here.
say() {
    echo "$*" >&2
}

set_up_libvirt() {
    # First, as libvirt does not start with a socket for others whose certificates are kept aside.
    keep_others_from_libvirt
    have_libvirt_speak_english
}

[[ $EUID == 0 ]] || die "run it as root"
if [[ ${1:-} == --libvirt ]]; then
    set_up_libvirt
    exit
fi
if [[ ${1:-} == --check ]]; then
    is_host=${2:-}
else
    [[ -d ${1:-}/etc/vmpool ]] || die "$1 has no /etc/vmpool: \`vmpool pool init\` and \`vmpool pool join\` write it"
    is_host=$([[ -f $1/etc/vmpool/agent.toml ]] && echo host || true)
fi
if [[ -d /run/systemd/system ]]; then
    [[ -x $HOME_FOLDER/.venv/bin/vmpool-agent ]] || die "the units name $HOME_FOLDER: install the package vmpool, or clone the project there"
    why=$(cd / && setpriv --reuid=65534 --regid=65534 --clear-groups "$HOME_FOLDER/.venv/bin/python" -c 'import pool_master.__main__' 2>&1) ||
        die "only root can use $HOME_FOLDER, and the master is another user (${why##*$'\n'}): make it anew after \`umask 022\`"
fi
[[ -z $is_host ]] || command -v libvirtd >/dev/null ||
    die "libvirt is missing: apt-get install libvirt-daemon-system qemu-system-x86 qemu-utils ovmf"
[[ $1 != --check ]] || exit 0

id -u vmpool &>/dev/null || useradd --system --home-dir /var/lib/vmpool --no-create-home --shell /usr/sbin/nologin vmpool
id -u vmpool-restore &>/dev/null || useradd --system --home-dir /nonexistent --no-create-home --shell /usr/sbin/nologin vmpool-restore
# In a container, /etc/vmpool and others are links into its volume, which cp would refuse to follow.
mkdir -p /etc/pki
[[ $1 -ef / ]] || (keep_own_certificates)
[[ $1 -ef / ]] || tar --create --mode=a+X --directory="$1" etc |
    tar --extract --directory=/ --keep-directory-symlink --no-overwrite-dir --no-same-owner --no-same-permissions
# Secrets are for those who need them: the master and the nats-server are the user vmpool.
chown -R root:vmpool /etc/vmpool/
chmod -R u=rwX,g=rX,o= /etc/vmpool/
# What only `vmpool pool run` and the agent need, which are root's.
chmod -f 600 /etc/vmpool/{plan,plan.new,tokens}.json /etc/vmpool/{host.seed,machine-key.pem,keys.new.json} || true
# The master and the nats-server of version 0.1.0 use the agent's key.
grep -qsF /etc/vmpool/key.pem /etc/vmpool/{master.toml,nats.conf} || chmod -f 600 /etc/vmpool/key.pem || true
chmod 644 /etc/pki/CA/{cacert,cacrl}.pem /etc/pki/qemu/ca-crl.pem /etc/pki/libvirt/clientcert.pem /etc/systemd/system/vmpool-*.service 2>/dev/null || true

# The default SR's, unless all machines share another folder.
[[ -z $is_host ]] || mkdir -p /var/lib/vmpool/{storage,iso}

# Guests migrate encrypted: their QEMU reads its own key, as a user that distributions call differently.
for group in libvirt-qemu qemu kvm; do
    getent group "$group" >/dev/null || continue
    for file in /etc/pki/qemu/{ca-cert,server-cert,server-key,client-cert,client-key,dh-params}.pem; do
        [[ ! -f $file ]] || { chown "root:$group" "$file" && chmod 640 "$file"; }
    done
    break
done

[[ -d /run/systemd/system ]] || exit 0 # `vmpool pool run` starts the programs itself

systemctl daemon-reload
[[ -z $is_host ]] || set_up_libvirt
for unit in vmpool-nats vmpool-arbiter vmpool-master vmpool-agent; do
    [[ -f $1/etc/systemd/system/$unit.service ]] || continue
    systemctl enable --quiet "$unit.service"
    systemctl restart "$unit.service"
done
# Not again where it runs: it may be what has called this.
systemctl enable --quiet --now vmpool-machine.service
echo "install: $(hostname) runs $(cd "$1/etc/systemd/system" && shopt -s nullglob && echo vmpool-*.service)"
