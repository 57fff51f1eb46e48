# `just verify` is what CI runs and changes no source; `just fix` may rewrite it.

cargo_test := "cargo test --config .ci/optimized.toml"
# A new seed for the property tests. `just seed=N test-full` repeats a run.
seed := `date +%s`

verify:
    .ci/run

# The long tests that CI runs after `cargo test`, or those whose names contain `filter`.
test-long filter="":
    {{cargo_test}} --no-run
    tools/build-released --all
    {{cargo_test}} --no-fail-fast --lib --test cluster -- --ignored --skip child_process --skip jobs::simulation {{filter}}

# Every test, under full load: also the VM suites, real sshds and systemd, an arm64 node, repeated power cuts, soaks, planted bugs and an hour of the random operator.
test-full:
    .ci/install
    apt-get install -y -qq --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-system-arm openssh-server sudo \
        mariadb-server-core mariadb-client-core redis-tools
    {{cargo_test}} --no-run
    tools/build-released --all
    PROPTEST_RNG_SEED={{seed}} NODECTL_TESTS=strict RUST_TEST_THREADS=2 NODECTL_FULL_LOAD=1 NODECTL_DAMAGE_ROUNDS=40 NODECTL_BACKUP_ROUNDS=50 \
        NODECTL_POWER_CUTS=6 NODECTL_KILL_ROUNDS=40 NODECTL_SIM_SEEDS=300 NODECTL_FAILOVERS=200 \
        {{cargo_test}} --no-fail-fast -- --include-ignored --skip child_process --skip limits_above_the_callers
    tests/manual/replay.py target/debug/nodectl
    # The README's command, which is not optimised.
    cargo test --locked --target-dir target/unoptimised
    tests/operator/main.py --minutes 60
    tests/ssh/run target/debug/nodectl
    cargo build --locked --release
    tests/systemd/run target/release/nodectl
    tests/frameworks/main.py target/release/nodectl
    tests/templates/main.py target/release/nodectl
    tests/systemd/small-server target/release/nodectl
    tools/build-arm64
    tests/arm64/run target/aarch64-unknown-linux-gnu/debug/nodectl
    .ci/check-macos

fix:
    cargo fmt
    cargo clippy --all-targets --fix --allow-dirty

# A node on this machine with the example site.
dev:
    cargo run -- dev examples/site

# A tarball and a .deb of the static binary, in target/packages.
package:
    cargo build --locked --release
    tools/package target/release/nodectl target/packages

# Every measurement of docs/benchmarks.md, or those in `names`; takes hours.
bench *names:
    bench/all.py {{names}}
