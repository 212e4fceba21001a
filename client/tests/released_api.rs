//! Compile test: a client written against the last release still builds. Its source is frozen.

#![expect(dead_code, reason = "the program is compiled, but not run")]

#[path = "../../tests/released/0.6.0/submit_and_follow.rs"]
mod submit_and_follow;
