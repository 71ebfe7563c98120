//! Finds the schema of the outbox. That schema's functions run with the pusher's privileges, so the
//! pusher ignores an outbox that any role could have created.

use tokio_postgres::SimpleQueryRow;

use super::errors::{INSTALL, not_installed};
use super::quote::array;
use super::reply::{flag, optional, required};
use super::statement;
use crate::problem::Problem;

/// Lists the schemas that have an outbox, in the order of the path in the setting `pyramid.schemas`.
/// With that setting, the query itself can run with a safe `search_path`.
const FIND: &str = "\
    SET LOCAL search_path = pg_catalog, pg_temp; \
    SELECT quote_ident(nspname) AS schema, proowner::regrole AS owner, place IS NOT NULL AS is_on_path, \
        proowner = datdba OR pg_has_role(proowner, r.oid, 'MEMBER') \
            OR NOT (rolsuper OR is_open_to_all) AND pg_has_role(proowner, 'USAGE') AS has_trusted_owner, \
        is_open_to_all, \
        strpos(replace(prosrc, '\"', ''), ' ' || replace(nspname, '\"', '') || '.pyramid_outbox_check(') = 0 AS is_renamed, \
        (SELECT substring(prosrc FROM '^SELECT ([0-9]{1,9})$') FROM pg_proc p \
            WHERE p.pronamespace = n.oid AND p.proname = 'pyramid_revision' AND p.pronargs = 0) AS revision, \
        EXISTS (SELECT FROM pg_class c WHERE relnamespace = n.oid AND relname = 'pyramid_outbox' \
            AND has_table_privilege(c.oid, 'DELETE')) AS is_granted \
    FROM pg_proc JOIN pg_namespace n ON n.oid = pronamespace \
    JOIN pg_roles r ON rolname = current_user JOIN pg_database ON datname = current_database(), \
        array_position(current_setting('pyramid.schemas')::name[], nspname) AS place, \
        has_schema_privilege('public', n.oid, 'CREATE') AS is_open_to_all \
    WHERE proname = 'pyramid_outbox_poll' AND proargtypes[0] = 'text[]'::regtype AND proargtypes[1] = 'text[]'::regtype \
        AND proargtypes[2] = 'bool'::regtype AND pronargs = 3 \
    ORDER BY place, has_trusted_owner DESC, nspname LIMIT 12";

/// The number of other outboxes whose rows a pusher counts. [`FIND`] returns one further outbox, so
/// the pusher notices if there are more.
pub(super) const OTHERS_MAX: usize = 10;

/// Returns the query for the [candidates](Candidate). Their path is `named`, or the role's
/// `search_path` if the URL names no schema.
pub(super) fn find_query(named: &[String]) -> String {
    let path = match named {
        [] => "pg_catalog.current_schemas(false)".to_owned(),
        // Unlike `current_schemas`, this keeps a schema that the role may not use. The next schema
        // must not take its place.
        _ => format!(
            "pg_catalog.array_replace({}, '$user'::pg_catalog.text, current_user::pg_catalog.text)",
            array(named.iter().map(|it| Some(it.as_str())))
        ),
    };
    format!(
        "SELECT WHERE pg_catalog.set_config('pyramid.schemas'::pg_catalog.text, \
         {path}::pg_catalog.text, true) IS NULL; {FIND}"
    )
}

/// How far the pusher can trust an installation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trust {
    /// The outbox's owner can act as the pusher's role, or owns the database. An owner that is a
    /// group of the pusher's role counts too, unless that role is a superuser, or every role can
    /// create objects in the schema. In such a schema, any other member of the group could have
    /// created the outbox.
    Owner,
    /// The outbox's owner needed a grant to create objects in the schema.
    Schema,
    /// Any role could have created the outbox.
    None,
}

/// A schema that has an outbox.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    /// The quoted name.
    schema: String,
    owner: String,
    trust: Trust,
    is_on_path: bool,
    /// Whether the pusher's role may delete from the schema's `pyramid_outbox`.
    is_granted: bool,
    /// The revision of the SQL. It is read from the catalog, so that no function of a stranger runs.
    pub(super) revision: Option<u32>,
    /// Whether the text of the functions names another schema.
    pub(super) is_renamed: bool,
}

impl Candidate {
    pub(super) fn schema(&self) -> &str {
        &self.schema
    }

    /// Returns whether the pusher's role was meant to use this outbox.
    pub(super) fn is_own(&self) -> bool {
        self.trust == Trust::Owner && self.is_granted
    }

    /// Returns whether the pusher may run this outbox's functions.
    fn is_usable(&self, candidates: &[Self]) -> bool {
        match self.trust {
            Trust::Owner => true,
            Trust::Schema => self.is_on_path && !candidates.iter().any(Self::is_own),
            Trust::None => false,
        }
    }

    pub(super) fn parse(row: &SimpleQueryRow) -> Result<Self, Problem> {
        let trust = if flag(row, "has_trusted_owner")? {
            Trust::Owner
        } else if flag(row, "is_open_to_all")? {
            Trust::None
        } else {
            Trust::Schema
        };
        Ok(Self {
            schema: statement::identifier(&required::<String>(row, "schema")?),
            owner: required(row, "owner")?,
            trust,
            is_on_path: flag(row, "is_on_path")?,
            is_granted: flag(row, "is_granted")?,
            revision: optional(row, "revision")?,
            is_renamed: flag(row, "is_renamed")?,
        })
    }
}

/// Returns the first outbox in the schemas that the URL names. No other outbox takes its place,
/// because that could belong to another application.
pub(super) fn choose_named(candidates: &[Candidate], named: &[String]) -> Result<String, Problem> {
    match candidates.iter().find(|it| it.is_on_path) {
        Some(first) if first.is_usable(candidates) => Ok(first.schema.clone()),
        Some(first) => Err(untrusted(first)),
        None => {
            let others: Vec<_> = candidates.iter().map(Candidate::schema).collect();
            let others = match others.as_slice() {
                [] => String::new(),
                others => format!(" (other schemas have one: {})", others.join(", ")),
            };
            Err(not_installed(&format!(
                "the outbox is not installed in the schema that the URL names, {}{others}; correct \
                 the URL, or {INSTALL}",
                named.join(" or ")
            )))
        }
    }
}

/// Returns the first outbox on the `search_path` that can be trusted, or else the only trusted outbox.
pub(super) fn choose(candidates: &[Candidate]) -> Result<String, Problem> {
    let is_usable = |it: &&Candidate| it.is_usable(candidates);
    let usable: Vec<_> = candidates.iter().filter(is_usable).collect();
    let ignored = candidates.iter().find(|it| it.is_on_path && !is_usable(it));
    match (usable.as_slice(), ignored) {
        ([first, ..], _) if first.is_on_path => Ok(first.schema.clone()),
        // The role's path leads to an untrusted outbox, to which the application may publish. If
        // the pusher chose another outbox, these rows would wait unnoticed.
        (_, Some(other)) if usable.is_empty() || other.trust == Trust::Schema => {
            Err(untrusted(other))
        }
        ([], _) => Err(not_installed(&format!(
            "the outbox is not installed, or belongs to another role and is not on the \
             search_path; {INSTALL}"
        ))),
        ([only], _) => Ok(only.schema.clone()),
        (several, _) => {
            let names: Vec<_> = several.iter().map(|it| it.schema.as_str()).collect();
            Err(not_installed(&format!(
                "several schemas have an outbox: {}; choose one with schema=SCHEMA in the URL",
                names.join(", ")
            )))
        }
    }
}

fn untrusted(candidate: &Candidate) -> Problem {
    let Candidate { schema, owner, .. } = candidate;
    let revoke = (candidate.trust == Trust::None)
        .then(|| format!("REVOKE CREATE ON SCHEMA {schema} FROM PUBLIC;"));
    let remedy = match revoke {
        Some(_) => "run command 1, or grant",
        None => "grant",
    };
    not_installed(&format!(
        "the outbox in the schema {schema} belongs to the role {owner}, which could run code as the \
         pusher; if that role applies your migrations, {remedy} the pusher's role to {owner}"
    ))
    .with_commands(revoke)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the trust of each schema, and whether it is on the path. Each name is its index.
    fn candidates(candidates: &[(Trust, bool)]) -> Vec<Candidate> {
        let candidate = |(index, (trust, is_on_path)): (usize, &(Trust, bool))| Candidate {
            schema: index.to_string(),
            owner: String::new(),
            trust: *trust,
            is_on_path: *is_on_path,
            is_granted: true,
            revision: None,
            is_renamed: false,
        };
        candidates.iter().enumerate().map(candidate).collect()
    }

    fn choice(schemas: &[(Trust, bool)]) -> Option<usize> {
        choose(&candidates(schemas)).ok()?.parse().ok()
    }

    #[test]
    fn named_schema_is_never_replaced_by_another() {
        let owner = Trust::Owner;
        for (schemas, expected) in [
            (&[(owner, true), (owner, true)][..], Some("0")),
            (&[(Trust::Schema, true)], Some("0")),
            (&[(owner, false)], None),
            (&[(Trust::None, true), (owner, true)], None),
            (&[(Trust::Schema, true), (owner, true)], None),
        ] {
            let chosen = choose_named(&candidates(schemas), &["billing".to_owned()]);
            assert_eq!(chosen.ok().as_deref(), expected, "{schemas:?}");
        }
    }

    #[test]
    fn schema_is_on_the_search_path_or_the_only_one() {
        let owner = Trust::Owner;
        assert_eq!(choice(&[]), None);
        assert_eq!(choice(&[(owner, false)]), Some(0));
        assert_eq!(choice(&[(owner, true), (owner, true)]), Some(0));
        assert_eq!(choice(&[(owner, false), (owner, false)]), None);
    }

    #[test]
    fn outbox_of_a_stranger_is_never_chosen() {
        let owner = Trust::Owner;
        let schema = Trust::Schema;
        let none = Trust::None;
        assert_eq!(choice(&[(none, true)]), None);
        assert_eq!(choice(&[(none, true), (owner, false)]), Some(1));
        assert_eq!(choice(&[(schema, true)]), Some(0));
        assert_eq!(choice(&[(schema, false)]), None);
        assert_eq!(choice(&[(schema, true), (owner, true)]), Some(1));
        assert_eq!(choice(&[(schema, true), (owner, false)]), None);
    }
}
