#!/bin/sh
# Makes the secret, gossip key, root token and certificates of a cluster.
# A second run keeps the first three and renews the certificates.
set -eu

if [ $# -lt 2 ]; then
    echo "usage: $0 DIR NAME[=HOST,...]..." >&2
    exit 2
fi
directory=$1
shift

umask 077
mkdir -p "$directory"
chmod 700 "$directory"
for name in secret gossip.key; do
    [ -s "$directory/$name" ] || head -c 32 /dev/urandom | base64 > "$directory/$name"
done
[ -s "$directory/token" ] || dkv token generate > "$directory/token"
dkv certs "$directory" "$@"
