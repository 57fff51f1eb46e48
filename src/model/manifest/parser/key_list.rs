//! Joins lists of key names at compile time, so that tables can share keys without repeating them.

/// Concatenates constant `&[&str]` lists into one.
macro_rules! join {
    ($($list:expr),+ $(,)?) => {{
        const JOINED: [&str; 0 $(+ <[&str]>::len($list))+] = super::key_list::concatenate(&[$($list),+]);
        &JOINED
    }};
}
pub(super) use join;

/// `N` is the total length of the lists.
pub(super) const fn concatenate<const N: usize>(mut lists: &[&[&'static str]]) -> [&'static str; N] {
    let mut joined = [""; N];
    let mut rest = joined.as_mut_slice();
    while let [list, others @ ..] = lists {
        let (part, after) = rest.split_at_mut(list.len());
        part.copy_from_slice(list);
        (lists, rest) = (others, after);
    }
    joined
}
