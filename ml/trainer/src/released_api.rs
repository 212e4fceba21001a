//! Checks that the deprecated names of the extension API still compile and keep their meaning.

#![expect(deprecated, reason = "uses the names of earlier releases")]

use crate::chain::{Chain, Kept, LateMetrics, Tell};
use crate::job::{Affects, Decides, Key};
use crate::optimizers::{ALL, Listed};

#[expect(dead_code, reason = "only has to compile")]
type Signature<'a> =
    fn(&dyn Chain, &dyn Kept, &crate::Arena, &crate::arena::Layout, Tell<'a>) -> LateMetrics<'a>;

#[expect(dead_code, reason = "only has to compile")]
const OPTIMIZERS: &[&Listed] = ALL;

#[test]
fn deprecated_key_builders_match_their_replacements() {
    let old = Key::whole("n", 1, 9, "2");
    let new = Key::integer("n", 1, 9, "2");
    assert_eq!(old.or_example(), new.default_to_example());
    assert_eq!(old.or_nothing().later(), new.optional().added_later());
    assert_eq!(
        old.decides(Decides::Course),
        new.affects(Affects::StopOrReports)
    );
    assert_eq!(
        Key::wholes("n", 2, 9, "[1]"),
        Key::integers("n", 2, 9, "[1]")
    );
}
