//! Commands with subcommands. One table drives dispatch, the arity check, `HELP` and the list in `COMMAND
//! INFO`.

use consort_resp::Value;

use super::{Action, Call, error, lossy, simple, wrong_arity};

pub(crate) struct Subcommand {
    /// In lowercase.
    pub name: &'static str,
    /// The number of arguments, including both names. A negative value is a minimum.
    pub arity: i32,
    pub usage: &'static str,
    pub about: &'static str,
    pub run: fn(&mut Call<'_>) -> Action,
}

pub(crate) const fn row(
    name: &'static str,
    arity: i32,
    usage: &'static str,
    about: &'static str,
    run: fn(&mut Call<'_>) -> Action,
) -> Subcommand {
    Subcommand { name, arity, usage, about, run }
}

pub(crate) struct Container {
    /// In lowercase.
    pub name: &'static str,
    /// The subcommands other than `help`, which is built in.
    pub subcommands: &'static [Subcommand],
    /// The Redis subcommands that Consort does not support, with the reasons.
    pub unsupported: &'static [(&'static str, &'static str)],
}

impl Container {
    pub fn run(&self, call: &mut Call<'_>) -> Action {
        let Some(requested) = call.arguments.get(1) else { return wrong_arity(self.name).into() };
        if requested.eq_ignore_ascii_case(b"help") {
            let extra = || wrong_arity(&format!("{}|help", self.name));
            return if call.arguments.len() == 2 { self.help() } else { extra() }.into();
        }
        let is_requested = |name: &str| requested.eq_ignore_ascii_case(name.as_bytes());
        if let Some(row) = self.subcommands.iter().find(|row| is_requested(row.name)) {
            let count = call.arguments.len() as i32;
            if (row.arity >= 0 && count != row.arity) || count < -row.arity {
                return wrong_arity(&format!("{}|{}", self.name, row.name)).into();
            }
            return (row.run)(call);
        }
        if let Some((name, reason)) = self.unsupported.iter().find(|(name, _)| is_requested(name)) {
            let (container, name) = (self.name.to_uppercase(), name.to_uppercase());
            return error(format!("ERR {container} {name} is not supported: {reason}")).into();
        }
        let container = self.name.to_uppercase();
        error(format!("ERR unknown subcommand '{}'. Try {container} HELP.", lossy(requested))).into()
    }

    fn help(&self) -> Value {
        let title =
            format!("{} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:", self.name.to_uppercase());
        let mut lines = vec![simple(title)];
        for row in self.subcommands {
            lines.push(simple(row.usage));
            lines.push(simple(format!("    {}", row.about)));
        }
        lines.push(simple("HELP"));
        lines.push(simple("    Print this help."));
        Value::Array(lines)
    }
}
