#!/usr/bin/env bash
# Builds the package, and installs it on this machine with its dependencies. `make install` calls this
# script. Running it again updates the machine, also to another build of the same version. apt refuses
# an older version.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.."

die() {
    echo "install: $*" >&2
    exit 1
}

[[ $EUID == 0 ]] || die "installing a package requires root: run \`sudo make install\`"
command -v apt-get >/dev/null || die "apt-get was not found: the package needs Debian or Ubuntu"
[[ ! . -ef /opt/vmpool ]] || die "the package would overwrite this clone in /opt/vmpool: move the clone to another directory"

deploy/setup.sh --to-run
deploy/package/build.sh
# dist/ also has the packages of earlier builds.
# shellcheck disable=SC2012 # the names have no special characters
package=$(ls -t dist/vmpool_*.deb | sed -n 1p)

# An unreachable repository of other software must not prevent the installation.
apt-get --quiet update || true
DEBIAN_FRONTEND=noninteractive apt-get --quiet --yes --reinstall -o DPkg::Lock::Timeout=300 install "./$package"
echo "install: installed $package. docs/how-to/deploy.md describes the next steps."
