#!/bin/sh
# Run a p2pfleet worker at boot or every night, from cron (docs/own-machines.md):
#
#     sh boot.sh INVITATION_FILE [OPTION OF JOIN]...
#
# Where cron's jobs cannot yield to people's programs, the worker pauses while the machine is busy.
set -eu

PATH="$PATH:$HOME/.local/bin:/usr/local/bin"
# The home folder may be shared, so each machine has a log of its own, of its last run.
exec >"$HOME/p2pfleet-$(uname -n).log" 2>&1
exec p2pfleet join --agree --start --profile worker --exit-when-idle 10m --for 8h "$@"
