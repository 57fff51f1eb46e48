//! Rust programs that were written against a released version still compile.
//!
//! Compiling this file is the test; none of it runs. After an error here, restore the released item
//! and add the new one beside it. Do not edit the fixtures.

#![allow(warnings, clippy::all, clippy::pedantic)]

#[rustfmt::skip]
#[path = "fixtures/release-0.2"]
mod release_0_2 {
    mod api;

    mod examples {
        mod plan_bench;
        mod runtime_bench;
        mod store_bench;
        mod streams_bench;
    }
}

#[rustfmt::skip]
#[path = "fixtures/release-0.3"]
mod release_0_3 {
    mod api;

    mod examples {
        mod streams_bench;
    }
}

#[rustfmt::skip]
#[path = "fixtures/release-0.4"]
mod release_0_4 {
    mod api;
}

#[rustfmt::skip]
#[path = "fixtures/release-0.5"]
mod release_0_5 {
    mod api;
}

#[rustfmt::skip]
#[path = "fixtures/release-0.6"]
mod release_0_6 {
    mod api;
}
