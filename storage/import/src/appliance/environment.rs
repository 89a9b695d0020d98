//! The OVF environment, through which an appliance gets its properties (DMTF DSP0243, section 11).

use std::collections::BTreeMap;
use std::fmt::Write as _;

use crate::xml::escape;

const NAMESPACE: &str = "http://schemas.dmtf.org/ovf/environment/1";

/// The properties of an appliance.
#[derive(Debug, PartialEq, Eq)]
pub struct OvfEnvironment {
    /// The id of the virtual system.
    pub id: String,
    /// The values by their full keys, `CLASS.KEY.INSTANCE`. They begin as the package's defaults.
    pub properties: BTreeMap<String, String>,
}

impl OvfEnvironment {
    /// Returns the CD of the `iso` transport.
    pub(super) fn to_iso(&self) -> Vec<u8> {
        let mut text = format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n\
             <Environment xmlns=\"{NAMESPACE}\" xmlns:oe=\"{NAMESPACE}\" oe:id=\"{}\">\n  \
             <PropertySection>\n",
            escape(&self.id)
        );
        // Many appliances read the properties with line-based tools, and expect VMware's layout.
        for (key, value) in &self.properties {
            let [key, value] = [key, value].map(|text| escape(text));
            let _ = writeln!(text, "    <Property oe:key=\"{key}\" oe:value=\"{value}\"/>");
        }
        text += "  </PropertySection>\n</Environment>\n";
        novacron_iso9660::image("OVF ENV", &[("ovf-env.xml", text.as_bytes())])
    }
}
