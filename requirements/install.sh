#!/bin/sh
# `make install` and `make uninstall`, run from the root of the checkout with PREFIX set:
#
#     install.sh install TOOLS [UV OPTION]...    TOOLS is a folder with uv and a Python with hatchling
#     install.sh uninstall
#
# The environment is PREFIX/lib/p2pfleet, and PREFIX/bin/p2pfleet links to its command.
set -eu

fail() {
    echo "$*" >&2
    exit 1
}

# Not every shell expands the tilde in `make install PREFIX=~/opt`.
case "${PREFIX:-}" in
    "") fail "PREFIX is empty. Name a folder: make $1 PREFIX=\$HOME/.local" ;;
    "~" | "~/"*) prefix="$HOME${PREFIX#"~"}" ;;
    /*) prefix="$PREFIX" ;;
    *) prefix="$PWD/$PREFIX" ;;
esac
environment="$prefix/lib/p2pfleet"
marker="$environment/.installed-by-make"
link="$prefix/bin/p2pfleet"
target=../lib/p2pfleet/bin/p2pfleet

link_is_ours() {
    [ "$(readlink "$link")" = "$target" ]
}

if [ "$1" = uninstall ]; then
    [ -f "$marker" ] || fail "p2pfleet is not installed in $prefix. Give the PREFIX that you installed with."
    if link_is_ours; then rm "$link"; fi
    rm -rf "$environment"
    echo "Removed p2pfleet from $prefix. Data folders and identities are kept."
    exit
fi

tools="$2"
shift 2
if [ -e "$environment" ] && [ ! -f "$marker" ]; then
    fail "$environment exists and was not made by make install. Move it, or choose another PREFIX."
fi
if { [ -e "$link" ] || [ -L "$link" ]; } && ! link_is_ours; then
    fail "$link exists and was not made by make install. Move it, or choose another PREFIX."
fi
{ mkdir -p "$environment" "$prefix/bin" && touch "$marker"; } 2>/dev/null ||
    fail "Cannot write to $prefix. Choose another PREFIX, or run as a user who can write there."

wheels="$(mktemp -d)"
trap 'rm -rf "$wheels"' EXIT
echo "Installing p2pfleet into $environment"
"$tools/python" -m hatchling build --target wheel --directory "$wheels" >/dev/null 2>"$wheels/log" ||
    fail "$(cat "$wheels/log")"
# An existing environment is upgraded in place, so a failed download leaves it working.
"$environment/bin/python" -c '' 2>/dev/null || "$tools/python" -m venv --without-pip "$environment"
# Files are copied, not linked, so that the installation does not depend on uv's cache.
export UV_LINK_MODE=copy
"$tools/uv" pip install --quiet --python "$environment/bin/python" --no-deps --require-hashes \
    --build-constraints requirements/build.txt "$@" -r requirements/release.txt
"$tools/uv" pip install --quiet --python "$environment/bin/python" --no-deps --reinstall "$wheels"/*.whl
# A service may run as a user who cannot write the bytecode cache.
"$environment/bin/python" -m compileall -qq -j 0 "$environment/lib" || true
ln -sfn "$target" "$link"

echo "Installed $link. Try it: p2pfleet demo"
case ":$PATH:" in
    *":$prefix/bin:"*) ;;
    *) echo "$prefix/bin is not in your PATH. Add it: export PATH=\"$prefix/bin:\$PATH\"" ;;
esac
