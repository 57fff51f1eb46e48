//! The value of `--chmod`: octal, or symbolic as in chmod(1).

/// Applies `755` or `u=rwX,go-w` to a mode. `None` means that the text is invalid.
pub(super) fn apply(text: &str, mut mode: u32, is_directory: bool) -> Option<u32> {
    const OPERATORS: [char; 3] = ['+', '-', '='];
    if let Ok(octal) = u32::from_str_radix(text, 8) {
        return (octal <= 0o7777).then_some(octal);
    }

    for clause in text.split(',') {
        let (classes, changes) = clause.split_at(clause.find(OPERATORS)?);
        let mask = classes.chars().try_fold(0, |mask, class| Some(mask | class_mask(class)?))?;
        let mask = if classes.is_empty() { 0o7777 } else { mask };
        for (operator, letters) in changes.matches(OPERATORS).zip(changes.split(OPERATORS).skip(1)) {
            let bits = letters
                .chars()
                .try_fold(0, |bits, letter| Some(bits | permission(letter, mode, is_directory)?))?;
            mode = match operator {
                "+" => mode | (bits & mask),
                "-" => mode & !(bits & mask),
                _ => (mode & !mask) | (bits & mask),
            };
        }
    }

    Some(mode)
}

fn class_mask(class: char) -> Option<u32> {
    match class {
        'u' => Some(0o4700),
        'g' => Some(0o2070),
        'o' => Some(0o1007),
        'a' => Some(0o7777),
        _ => None,
    }
}

fn permission(letter: char, mode: u32, is_directory: bool) -> Option<u32> {
    Some(match letter {
        'r' => 0o444,
        'w' => 0o222,
        'X' if !is_directory && mode & 0o111 == 0 => 0,
        'x' | 'X' => 0o111,
        's' => 0o6000,
        't' => 0o1000,
        'u' => ((mode >> 6) & 7) * 0o111,
        'g' => ((mode >> 3) & 7) * 0o111,
        'o' => (mode & 7) * 0o111,
        _ => return None,
    })
}
