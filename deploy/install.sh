#!/bin/bash
# Installs this machine's pool configuration from DIRECTORY, and starts its services.
# `vmpool pool init` and `vmpool pool join` call this script. It is idempotent, and can be run again
# with newer files. Pass / as the directory if the files are already in place, for example after
# restoring a backup.
#
# Usage:
#   sudo deploy/install.sh DIRECTORY
#   sudo deploy/install.sh --check [host]    only check the requirements
#   sudo deploy/install.sh --libvirt         only configure libvirt, as after an update
set -euo pipefail
# Override root's umask. The master and QEMU run as other users, and must be able to read the files.
umask 022

readonly INSTALL_DIRECTORY=/opt/vmpool
# The backup of the machine's own certificates, which the pool's certificates replace. They are
# restored when the package is purged.
readonly PKI_BACKUP=/etc/pki/before-vmpool
# Marks the lines of libvirt's configuration that this script has added or disabled. A purge of the
# package reverts them.
readonly MARK='#vmpool#'
readonly LIBVIRT_TIMEOUT_S=30

die() {
    echo "install: $*" >&2
    exit 1
}

back_up_previous_certificates() {
    [[ ! -d $PKI_BACKUP ]] || return 0
    local file own=()
    cd /etc/pki
    for file in CA/{cacert,cacrl}.pem libvirt/{clientcert,private/clientkey}.pem \
        qemu/{ca-cert,ca-crl,server-cert,server-key,client-cert,client-key,dh-params}.pem; do
        [[ ! -e $file ]] || own+=("$file")
    done
    rm -rf "$PKI_BACKUP.draft"
    mkdir -m 700 "$PKI_BACKUP.draft"
    if [[ -n ${own[*]} ]]; then
        cp --archive --parents "${own[@]}" "$PKI_BACKUP.draft"
        notice "this machine's previous libvirt certificates were moved to $PKI_BACKUP, and are restored when the package is purged: ${own[*]}"
    fi
    flush "$PKI_BACKUP.draft"
    mv "$PKI_BACKUP.draft" "$PKI_BACKUP"
    sync /etc/pki/
    rm -f "${own[@]}"
}

# Flushes these directories and their contents, except files that a running service may delete.
flush() {
    find "$@" -ignore_readdir_race \( -type d -o -type f ! -name '.*' ! -name '*.new.json' \) -exec sync {} +
}

# Copies the files below $1/etc to /etc, so that a power failure leaves each either old or complete.
# The plan shows that the machine is in a pool, and master.toml that it is a master. They are last.
install_files() {
    local file files last=(etc/vmpool/{master.toml,plan.new.json})
    cd "$1"
    mapfile -t files < <(find etc -type f | grep -vxF "$(printf '%s\n' "${last[@]}")")
    for file in "${files[@]}" "${last[@]}"; do
        [[ -f $file ]] || continue
        mkdir -p "/${file%/*}"
        cp --remove-destination "$file" "/${file%/*}/.draft"
        sync "/${file%/*}/.draft"
        mv --force --no-target-directory "/${file%/*}/.draft" "/$file"
        sync "/${file%/*}"
    done
}

# Incoming migrations go through the agent's proxy. libvirt's own TLS socket would give every
# machine in the pool full control over this one. Restarting libvirt does not affect running guests.
disable_libvirt_tls_socket() {
    local daemon
    for daemon in libvirtd virtproxyd; do
        systemctl is-active --quiet "$daemon-tls.socket" || continue
        [[ ! -d $PKI_BACKUP ]] || touch "$PKI_BACKUP/$daemon-tls.socket"
        systemctl disable --quiet --now "$daemon-tls.socket"
        systemctl restart "$daemon.service"
        notice "remote management with qemu+tls:// is disabled while this machine is in the pool: use qemu+ssh://"
    done
}

# The agent classifies errors by libvirt's messages, so they must not be translated.
set_libvirt_locale() {
    local daemon settings
    for daemon in libvirtd virtqemud virtstoraged; do
        settings=/etc/systemd/system/$daemon.service.d/vmpool.conf
        [[ ! -f $settings ]] || continue
        mkdir -p "${settings%/*}"
        printf '[Service]\nEnvironment=LC_ALL=C.UTF-8 LANGUAGE=C\n' >"${settings%/*}/.draft"
        sync "${settings%/*}/.draft"
        mv "${settings%/*}/.draft" "$settings"
        sync "${settings%/*}" /etc/systemd/system/
        systemctl daemon-reload
        ! systemctl is-active --quiet "$daemon.service" || systemctl restart "$daemon.service"
    done
}

# libvirt refuses to migrate between hosts with the same UUID. By default it uses the firmware's,
# which all boards of a model may share. An existing setting may have been cloned with the system.
write_libvirt_uuid() {
    local file line="host_uuid = \"$1\" $MARK"
    for file in /etc/libvirt/{libvirtd,virtqemud}.conf; do
        [[ -f $file && $(grep -E '^\s*host_uuid\s*=' "$file") != "$line" ]] || continue
        file=$(realpath "$file")
        cp --archive "$file" "${file%/*}/.draft"
        {
            echo "$line"
            sed -E "/ $MARK\$/d; s/^\s*host_uuid\s*=/$MARK &/" "$file"
        } >"${file%/*}/.draft"
        sync "${file%/*}/.draft"
        mv "${file%/*}/.draft" "$file"
        sync "${file%/*}"
    done
}

# libvirt reads its UUID when it starts. A restart spares running guests, but would interrupt the
# migrations, starts and saves that libvirt records as jobs in the domains' status files.
activate_libvirt_uuid() {
    local daemon capabilities waited_s
    for daemon in libvirtd virtqemud; do
        systemctl is-active --quiet "$daemon.service" || continue
        capabilities=$(timeout "$LIBVIRT_TIMEOUT_S" virsh --connect qemu:///system capabilities) || return 1
        [[ $capabilities != *"<uuid>$1</uuid>"* ]] || return 0
        for ((waited_s = 0; ; waited_s++)); do
            grep -qs '<job ' /run/libvirt/qemu/*.xml || break
            ((waited_s < LIBVIRT_TIMEOUT_S)) || return 1
            sleep 1
        done
        systemctl restart "$daemon.service" || return 1
    done
}

# `vmpool pool init` and `vmpool pool join` show these notices to the user.
notice() {
    echo "$*" >&2
}

set_up_libvirt() {
    local uuid
    uuid=$(grep -soP '^\s*host_uuid\s*=\s*.\K[0-9a-f-]{36}' /etc/vmpool/agent.toml) || true
    [[ -z $uuid ]] || write_libvirt_uuid "$uuid"
    # Disable the socket first. libvirt would not start with a TLS socket whose certificates were
    # moved.
    disable_libvirt_tls_socket
    set_libvirt_locale
    [[ -z $uuid ]] || activate_libvirt_uuid "$uuid" ||
        notice "libvirt still has its previous host UUID, because it is busy or does not respond: run \`bash $INSTALL_DIRECTORY/deploy/install.sh --libvirt\` later"
}

[[ $EUID == 0 ]] || die "this script must be run as root"
if [[ ${1:-} == --libvirt ]]; then
    set_up_libvirt
    exit
fi
if [[ ${1:-} == --check ]]; then
    is_host=${2:-}
else
    [[ -d ${1:-}/etc/vmpool ]] || die "$1 does not contain etc/vmpool: create it with \`vmpool pool init\` or \`vmpool pool join\`"
    is_host=$([[ -f $1/etc/vmpool/agent.toml ]] && echo host || true)
fi
if [[ -d /run/systemd/system ]]; then
    [[ -x $INSTALL_DIRECTORY/.venv/bin/vmpool-agent ]] || die "the systemd units require vmpool in $INSTALL_DIRECTORY: install the vmpool package, for example with \`sudo make install\`"
    error=$(cd / && setpriv --reuid=65534 --regid=65534 --clear-groups "$INSTALL_DIRECTORY/.venv/bin/python" -c 'import pool_master.__main__' 2>&1) ||
        die "only root can use $INSTALL_DIRECTORY, but the master runs as another user (${error##*$'\n'}): run \`umask 022\`, and create the directory again"
fi
[[ -z $is_host ]] || command -v libvirtd >/dev/null ||
    die "libvirt is missing: apt-get install libvirt-daemon-system qemu-system-x86 qemu-utils ovmf"
[[ $1 != --check ]] || exit 0

id -u vmpool &>/dev/null || useradd --system --home-dir /var/lib/vmpool --no-create-home --shell /usr/sbin/nologin vmpool
id -u vmpool-restore &>/dev/null || useradd --system --home-dir /nonexistent --no-create-home --shell /usr/sbin/nologin vmpool-restore
mkdir -p /etc/pki
[[ $1 -ef / ]] || (back_up_previous_certificates)
[[ $1 -ef / ]] || (install_files "$1")
# Restrict the secrets to root and the group vmpool. The master and nats-server run as vmpool.
chown -R root:vmpool /etc/vmpool/
# Only root's CLI, the machine service and the agent need these files, and all run as root. The group
# must not be able to read them even briefly.
root_only=(/etc/vmpool/{plan,plan.new,tokens}.json /etc/vmpool/{host.seed,key.pem,machine-key.pem,keys.new.json,machine-secret,.draft})
chmod -f 600 "${root_only[@]}" || true
find /etc/vmpool/ ! -type l | grep -vxF "$(printf '%s\n' "${root_only[@]}")" | xargs -d '\n' chmod u=rwX,g=rX,o=
chmod 644 /etc/pki/CA/{cacert,cacrl}.pem /etc/pki/qemu/ca-crl.pem /etc/pki/libvirt/clientcert.pem /etc/systemd/system/vmpool-*.service 2>/dev/null || true

# The directories of the default SRs, which are used unless all machines share another directory.
[[ -z $is_host ]] || mkdir -p /var/lib/vmpool/{storage,iso}

# QEMU reads its own key for encrypted migrations. The name of its group varies by distribution.
for group in libvirt-qemu qemu kvm; do
    getent group "$group" >/dev/null || continue
    for file in /etc/pki/qemu/{ca-cert,server-cert,server-key,client-cert,client-key,dh-params}.pem; do
        [[ ! -f $file ]] || { chown "root:$group" "$file" && chmod 640 "$file"; }
    done
    break
done

# Flush the owners and modes. In a container, these directories are links into a volume.
flush /etc/vmpool/ /etc/pki/ /etc/systemd/system/

[[ -d /run/systemd/system ]] || exit 0 # `vmpool pool run` starts the services itself

systemctl daemon-reload
[[ -z $is_host ]] || set_up_libvirt
for unit in vmpool-nats vmpool-arbiter vmpool-master vmpool-agent; do
    [[ -f $1/etc/systemd/system/$unit.service ]] || continue
    systemctl enable --quiet "$unit.service"
    systemctl restart "$unit.service"
done
# Do not restart the machine service, because it may be the caller of this script.
systemctl enable --quiet --now vmpool-machine.service
flush /etc/systemd/system/
echo "install: $(hostname) runs $(cd "$1/etc/systemd/system" && shopt -s nullglob && echo vmpool-*.service)"
