//! The errors of the pools file.

use expect_test::expect;
use muster_autoscale::Pool;

#[test]
fn each_problem_is_reported_with_its_line() {
    let bad_keys = "[pool.H100]\nprovder = 'x'\nmax = -1\nidle = 10\nboot_timeout = '0s'\n\
                    labels = { zone = 'a b' }\nenv = ['A=1']\nmax_machine_hours_per_day = nan";
    let files = [
        bad_keys,
        "",
        "[pools.a]",
        "[pool]\nmax = 1",
        "[[pool]]",
        "[pool",
    ];
    let errors = files.map(|text| Pool::parse_all(text, "pools.toml").unwrap_err().to_string());
    expect![[r#"
        pools.toml:1: "H100": invalid pool name; expected 1 to 40 lowercase letters, digits or '-', starting with a letter
        pools.toml:2: "provder": unknown key; did you mean "provider"?
        pools.toml:1: "H100": a key is missing; add one such as provider = "slurm.sh"
        pools.toml:6: "zone": expected KEY=VALUE, each 1 to 63 letters, digits, '-', '_', '.' or '/'
        pools.toml:7: "env": expected a table, such as { SBATCH_PARTITION = "spot" }
        pools.toml:3: "max": expected an integer from 0 to 10000
        pools.toml:4: "idle": expected a duration of at most 100 years, such as "90s", "30m", "2h", "7d" or "1-12:00:00"
        pools.toml:5: "boot_timeout": expected a duration from "1s" to "7d", such as "20m"
        pools.toml:8: "max_machine_hours_per_day": expected a number above zero
        pools.toml: no pools; add a table such as [pool.h100]
        pools.toml:1: "pools": unknown key; did you mean "pool"?
        pools.toml:2: "max": expected a table, such as [pool.h100]
        pools.toml:1: "pool": expected a table, such as [pool.h100]
        pools.toml:1: invalid TOML: unclosed table, expected `]`"#]].assert_eq(&errors.join("\n"));
}
