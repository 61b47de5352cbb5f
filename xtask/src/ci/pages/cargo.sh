#!/usr/bin/env bash
# Stands in for cargo in a reader's project, so that no dependency is compiled again: it links the
# workspace's libraries that the page has added. LIBRARIES has a file of rustc arguments for each.
set -euo pipefail
case $1 in
add)
    shift
    while (($#)); do
        case $1 in
        --features) shift ;;
        --path) test -f "$2/Cargo.toml" ;;
        *) name=${1##*/} && cat "$LIBRARIES/${name//-/_}" >> libraries ;;
        esac
        shift
    done
    ;;
run | build)
    action=$1 name=${PWD##*/} source=src/main.rs
    shift
    if [[ ${1:-} == --bin ]]; then
        [[ $2 == "$name" ]] || name=$2 source=src/bin/$2.rs
        shift 2
    fi
    [[ ${1:-} != -- ]] || shift
    if [[ ! $name -nt $source ]]; then
        rustc --edition=2024 -Dwarnings --crate-name "$name" -o "$name" @libraries "$source"
    fi
    [[ $action == build ]] || exec "./$name" "$@"
    ;;
*) exec "$REAL_CARGO" "$@" ;;
esac
