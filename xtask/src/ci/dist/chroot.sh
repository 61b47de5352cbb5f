#!/bin/bash
# Runs the image's command as a container runtime would: as process 1 and the image's user, on a
# read-only root. The current folder is its volume.
set -euo pipefail
root='@ROOT@'
if [[ $EUID != 0 ]]; then
    exec sudo --non-interactive --preserve-env "$0" "$@"
elif [[ -z ${HAS_OWN_MOUNTS:-} ]]; then
    HAS_OWN_MOUNTS=1 exec unshare --mount "$0" "$@"
fi
chmod a+rwx .
mount --bind -o ro "$root" "$root"
mount --bind . "$root/mnt"
mount --rbind /dev "$root/dev"
# The image must find its own certificates.
unset SSL_CERT_FILE SSL_CERT_DIR
exec unshare --pid --fork --mount-proc --root="$root" --wd=/mnt --setuid=@USER@ --setgid=@USER@ \
    /usr/local/bin/keylane "$@"
