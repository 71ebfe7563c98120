#!/bin/sh
# Cargo's rustc wrapper for the workspace crates. Crates that end up in the fuzzer get coverage
# instrumentation for libFuzzer and are optimised with all checks enabled. Other packages keep their
# flags, so they need no rebuild.
rustc=$1
shift
# The two largest crates take 20 minutes to optimise, and contain little of what is fuzzed.
case " $* " in
*" --crate-name pyramid_writer "* | *" --crate-name pyramid_operator "*) level=0 ;;
*) level=2 ;;
esac
case " $* " in
*" --crate-name pyramid_"*)
    set -- "$@" -Copt-level="$level" -Cdebug-assertions=on -Coverflow-checks=on -Ccodegen-units=1 \
        -Cpasses=sancov-module \
        -Cllvm-args=-sanitizer-coverage-level=4 \
        -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \
        -Cllvm-args=-sanitizer-coverage-pc-table \
        -Cllvm-args=-sanitizer-coverage-trace-compares
    ;;
esac
exec "$rustc" "$@"
