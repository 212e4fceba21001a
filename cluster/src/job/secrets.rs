//! Recognizes the secrets among a job's variables and arguments, and replaces them with digests.
//!
//! A digest is `blake3:` and 32 hex digits, so two jobs can still be compared. That form is hashed
//! into ledgers and must not change. The rule for secrets may, so no log entry's effect depends on it.

const DIGEST_PREFIX: &str = "blake3:";
const NUM_DIGEST_DIGITS: usize = 32;

/// The ends of words that always name a secret, as in `PGPASSWORD`.
const SECRET_SUFFIXES: &str = "ACCESSKEY APIKEY AUTHORIZATION COOKIE CREDENTIAL CREDENTIALS \
    PASSPHRASE PASSWD PASSWORD PRIVATEKEY SECRET SECRETS WEBHOOK";

/// The words that name a secret in some names, and a setting in others.
const AMBIGUOUS_WORDS: &str = "AUTH CREDS DSN KEY KEYS PASS PAT PWD TOKEN";

/// The words that make the next one a secret, as in `--api-key`.
const SECRET_QUALIFIERS: &str = "ACCESS ACCOUNT API AUTH BEARER COMET ENCRYPTION GH GITHUB GITLAB \
    HF HUB LICENSE MASTER MLFLOW NEPTUNE OPENAI PRIVATE REFRESH SESSION SIGNING SLACK WANDB";

/// The words that make the next one a part of a vocabulary or a dataset, as in `--eos_token`.
const DATA_QUALIFIERS: &str = "ANSWER AUDIO BACKWARD BLANK BOS CHOSEN CLASS CLS CONTENT DATA \
    DELIMITER END EOD EOS EOT FIRST FORWARD GROUP IMAGE INITIALIZER INPUT INSTANCE JSON LABEL LAST \
    MASK MESSAGES METRIC NEXT OUTPUT PAD PADDING PER PLACEHOLDER PROMPT QUERY QUESTION REJECTED \
    RESPONSE REWARD SEP SORT SPECIAL START STATE STOP TARGET TEXT UNK VIDEO";

/// The last words of names whose values only locate a secret, as in `HF_TOKEN_PATH`.
const LOCATION_WORDS: &str = "DIR FILE PATH SOCK";

/// The starts of the credentials of well-known services, and of Muster's own.
const TOKEN_PREFIXES: &str =
    "AKIA ASIA ghp_ gho_ ghs_ github_pat_ glpat- hf_ muster-psk. muster1. sk- wandb_v1_ xoxb-";

/// The length of the unbroken letters and digits that such a token has at least.
const MIN_TOKEN_RUN: usize = 16;

/// The length from which a run of both letters and digits is unlikely to be a word.
const MIN_RANDOM_RUN: usize = 10;

/// The length up to which the value of an option such as `--task_token` is taken for a word.
const MAX_WORD_LEN: usize = 12;

/// Returns whether a variable or an option looks like a secret, by its name or by its value.
#[must_use]
pub fn is_secret(name: &str, value: &str) -> bool {
    let is_switch = is_listed("TRUE FALSE NONE NULL", &value.to_ascii_uppercase());
    let has_value = !value.is_empty() && !is_switch && !is_reference(value);
    has_value && (names_secret(name, value) || is_known_token(value) || has_url_credentials(value))
}

/// Returns the pieces of a secret that a program may print on their own, after it has parsed it.
pub fn pieces(secret: &str) -> impl Iterator<Item = &str> {
    let unquoted = secret.trim_matches(['"', '\'']);
    let parts = secret.split(|c: char| c.is_whitespace() || "\"',;&=@:/<>".contains(c));
    let passwords = url_users(secret).filter_map(|(_, user)| user.rsplit(':').next());
    let random = parts.filter(|part| runs(part).any(is_random));
    [secret, unquoted]
        .into_iter()
        .chain(passwords)
        .chain(random)
}

/// Returns whether a value is as long and as random as a generated token.
pub(super) fn is_generated(value: &str) -> bool {
    !value.contains(['.', ':'])
        && runs(value).any(|run| run.len() >= MIN_TOKEN_RUN && is_random(run))
}

/// Whether a value only names a variable, as `$HF_TOKEN` and `${oc.env:KEY}` do.
fn is_reference(value: &str) -> bool {
    let is_name = |name: &str| name.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    (value.strip_prefix('$')).is_some_and(|rest| rest.starts_with(['{', '(']) || is_name(rest))
}

fn is_listed(list: &str, word: &str) -> bool {
    list.split(' ').any(|item| item == word)
}

fn names_secret(name: &str, value: &str) -> bool {
    // This separates the words of `hfToken`.
    let upper = name.to_ascii_uppercase().replace("TOKEN", "_TOKEN");
    let words = upper.split(|c: char| !c.is_ascii_alphabetic());
    let words = Vec::from_iter(words.filter(|word| !word.is_empty()));
    let Some((last, others)) = words.split_last() else {
        return false;
    };
    if name == "PWD" || is_listed(LOCATION_WORDS, last) {
        return false;
    }
    let is_certain = |word: &&str| SECRET_SUFFIXES.split(' ').any(|end| word.ends_with(end));
    let is_number = value.parse::<f64>().is_ok();
    if is_certain(last) || others.iter().any(is_certain) && !is_number {
        return true;
    }
    if is_listed("LOGIN RELOGIN SIG SIGNATURE", last) {
        return is_generated(value);
    }
    if !is_listed(AMBIGUOUS_WORDS, last) {
        // `HF_TOKEN_WRITE` and `--token_dropout` differ only in their values.
        let is_ambiguous = |word: &&str| is_listed(AMBIGUOUS_WORDS, word);
        return others.iter().any(is_ambiguous) && runs(value).any(is_random);
    }
    let qualifier = others.last().copied().unwrap_or_default();
    if is_listed(SECRET_QUALIFIERS, qualifier) || runs(value).any(is_random) {
        return true;
    }
    let is_special_token = *last == "TOKEN" && value.starts_with(['<', '[']);
    let is_option = name.contains(|c: char| c.is_ascii_lowercase());
    let is_field = |c: char| c.is_ascii_lowercase() || "_.,/|".contains(c);
    let names_field = last.starts_with("KEY") && value.chars().all(is_field);
    let is_word = !qualifier.is_empty() && value.len() <= MAX_WORD_LEN;
    let is_setting = is_option && (names_field || is_word);
    !(is_listed(DATA_QUALIFIERS, qualifier) || is_special_token || is_setting)
}

fn runs(value: &str) -> impl Iterator<Item = &str> {
    value.split(|c: char| !c.is_ascii_alphanumeric())
}

fn is_random(run: &str) -> bool {
    run.len() >= MIN_RANDOM_RUN
        && run.contains(|c: char| c.is_ascii_digit())
        && run.contains(|c: char| c.is_ascii_alphabetic())
}

/// Returns whether a value has the form of a well-known service's token.
#[must_use]
pub fn is_known_token(value: &str) -> bool {
    let mut rests = (TOKEN_PREFIXES.split(' ')).filter_map(|prefix| value.strip_prefix(prefix));
    rests.any(|rest| !rest.contains(['/', ' ']) && runs(rest).any(|run| run.len() >= MIN_TOKEN_RUN))
}

/// Returns whether `text` contains a URL with a password. In an HTTP URL, a user name alone is
/// usually an access token.
fn has_url_credentials(text: &str) -> bool {
    url_users(text).any(|(is_http, user)| is_http || user.contains(':'))
}

/// Returns the part before the `@` of each URL that has one, and whether it is an HTTP URL.
fn url_users(text: &str) -> impl Iterator<Item = (bool, &str)> {
    let parts = text.split("://").zip(text.split("://").skip(1));
    parts.filter_map(|(before, after)| {
        let authority = after.split(['/', ' ']).next()?;
        let is_http = before.ends_with("http") || before.ends_with("https");
        Some((is_http, authority.rsplit_once('@')?.0))
    })
}

/// Returns whether a value has been replaced with its digest.
#[must_use]
pub fn is_digest(value: &str) -> bool {
    value.strip_prefix(DIGEST_PREFIX).is_some_and(|digits| {
        digits.len() == NUM_DIGEST_DIGITS && digits.bytes().all(|digit| digit.is_ascii_hexdigit())
    })
}

/// Returns the digest of a value, or the value if it is one already.
pub(super) fn digest(value: &str) -> String {
    if is_digest(value) {
        return value.to_owned();
    }
    let hash = blake3::Hash::from(blake3::derive_key("muster variable 1", value.as_bytes()));
    format!("{DIGEST_PREFIX}{}", &hash.to_hex()[..NUM_DIGEST_DIGITS])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_told_from_settings() {
        let secrets = "HF_TOKEN=x WANDB_API_KEY=x AWS_SECRET_ACCESS_KEY=x PGPASSWORD=x MYSQL_PWD=x \
            github_token2=x DB=postgres://me:x@host/db INDEX=https://x@host/simple SERVICE_KEY=x \
            --hf_token=x --api-key=word hfToken=x HF_TOKEN_WRITE=a1b2c3d4e5 --data_key=a1b2c3d4e5 \
            AWS_ACCESS_KEY_ID=AKIA0123456789ABCDEF --login=hf_abcdefghijklmnopqrstuvwxyzABCDEFGH";
        let others = "TOKENIZERS_PARALLELISM=false MAX_TOKENS=9 HF_TOKEN_PATH=/x HF_TOKEN= PWD=/x \
            MONKEY=x REPO=ssh://git@host/x URL=https://host:80/a@b --eos_token=END \
            --think_token=<|reserved_special_token_2|> data.prompt_key=text_0 --column_key=caption \
            --token_dropout=0.125 --use_auth_token=True --auth_method=basic --name=hf_llama_8b \
            --task_token=transcribe --max_token=131072 --cache_key=version1 --secret_len=100000 \
            api_key=${oc.env:KEY} --token=$HF_TOKEN --login=alice";
        for (settings, expected) in [(secrets, true), (others, false)] {
            for setting in settings.split(' ') {
                let (name, value) = setting.split_once('=').unwrap();
                assert_eq!(is_secret(name, value), expected, "{setting}");
            }
        }
    }

    #[test]
    fn pieces_include_what_a_program_parses_out() {
        for secret in ["'hunter2'", "postgres://me:hunter2@host/db"] {
            assert!(pieces(secret).any(|piece| piece == "hunter2"), "{secret}");
        }
        assert!(pieces("sk-a1b2c3d4e5,model=x").any(|piece| piece == "sk-a1b2c3d4e5"));
    }
}
