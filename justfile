# `just verify` is what CI runs and changes no source; `just fix` may rewrite it.

cargo_test := "cargo test --config .ci/optimized.toml"
# A new seed for the property tests. `just seed=N test-full` repeats a run.
seed := `date +%s`

verify:
    .ci/run

# The long cluster and unit tests whose names contain `filter`.
test-long filter="":
    {{cargo_test}} --no-run
    tools/build-released
    {{cargo_test}} --no-fail-fast --lib --test cluster -- --ignored --skip child_process {{filter}}

# The second tier: `gate`, `next`, `all`, or the names of parts. All of them take many hours.
test-full *parts="all":
    PROPTEST_RNG_SEED={{seed}} .ci/second-tier {{parts}}

# Tags this commit as a release, if it has passed the gate.
tag version:
    @test -z "$(git status --porcelain)" || { echo "commit all changes first, including .ci/results.txt" >&2; exit 1; }
    .ci/second-tier status
    git tag --annotate --message "nodectl {{version}}" v{{version}}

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

# Every measurement of bench/all.py, or those in `names`; takes hours.
bench *names:
    bench/all.py {{names}}
