//! The file `inherited.toml`: the cluster's values of the fields that only a restart changes.
//!
//! A node needs them before it opens its ports and logs, and so before it can read the catalogue. The first
//! ones come with its admission, and the file then follows the catalogue.

use std::path::Path;

use consort_config::parameter::Values;

use crate::identity::replace_file;
use crate::{Error, read_toml};

const FILE: &str = "inherited.toml";

pub fn load(data: &Path) -> Result<Values, Error> {
    Ok(read_toml(&data.join(FILE))?.unwrap_or_default())
}

/// Writes nothing if the file already has these values.
pub fn store(data: &Path, values: &Values) -> Result<(), Error> {
    if load(data).is_ok_and(|stored| stored == *values) {
        return Ok(());
    }
    replace_file(&data.join(FILE), toml::to_string(values)?.as_bytes())
}

#[cfg(test)]
mod tests {
    use consort_testing::Folder;

    use super::*;

    #[test]
    fn stored_values_replace_earlier_ones_and_damage() {
        let folder = Folder::default();
        std::fs::write(folder.path().join(FILE), "no = sense").unwrap();
        assert!(load(folder.path()).is_err());
        for values in [Values::from([("sentinel.name".into(), "\"jobs\"".into())]), Values::new()] {
            store(folder.path(), &values).unwrap();
            assert_eq!(load(folder.path()).unwrap(), values);
        }
    }
}
