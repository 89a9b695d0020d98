//! A client for the few calls of the vSphere Web Services API (SOAP, `urn:vim25`) that an import needs.

use std::cell::RefCell;
use std::io::Read as _;
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use novacron_protocol::DialAddress;
use novacron_protocol::import::source::ImportSourceSpec;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use roxmltree::{Document, Node};
use ureq::http::{Response, StatusCode};

use super::tls;
use crate::source::{SourceError, SourceResult};
use crate::xml::escape;

/// The oldest version of the API that reports encrypted disks.
const SOAP_ACTION: &str = "urn:vim25/6.5";
const SCHEMA_INSTANCE: &str = "http://www.w3.org/2001/XMLSchema-instance";
const RESPONSE_BYTES_MAX: u64 = 64 << 20;
/// Limit on the nesting of a response. A chain of 32 snapshots nests about 40 deep.
const DEPTH_MAX: usize = 128;
const TASK_POLL: Duration = Duration::from_millis(250);
/// Time after which the caller gets control back. It asks again, and vSphere answers `TaskInProgress`.
const TASK_WAIT_MAX: Duration = Duration::from_secs(600);

/// A reference to an object of the inventory.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ManagedObject {
    pub(super) kind: String,
    pub(super) id: String,
}

impl ManagedObject {
    pub(super) fn element(&self, name: &str) -> String {
        format!("<{name} type=\"{}\">{}</{name}>", escape(&self.kind), escape(&self.id))
    }
}

/// An element of a response.
#[derive(Debug, Clone, Default)]
pub(super) struct Element {
    name: String,
    /// The type of the object that the element refers to, or else that of the element.
    pub(super) kind: String,
    text: String,
    children: Vec<Self>,
}

impl Element {
    fn of(node: Node<'_, '_>, depth: usize) -> Self {
        let mut kinds = node.attributes().filter(|it| it.name() == "type");
        let reference = kinds.clone().find(|it| it.namespace().is_none());
        let kind = reference.or(kinds.find(|it| it.namespace() == Some(SCHEMA_INSTANCE)));
        let children = node.children().filter(|child| child.is_element() && depth < DEPTH_MAX);
        Self {
            name: node.tag_name().name().to_owned(),
            kind: kind.map(|it| it.value().to_owned()).unwrap_or_default(),
            text: node.text().unwrap_or_default().to_owned(),
            children: children.map(|child| Self::of(child, depth + 1)).collect(),
        }
    }

    /// Lists the descendants at a `path` of names, such as `hardware/device`.
    pub(super) fn all(&self, path: &str) -> Vec<&Self> {
        path.split('/').fold(vec![self], |parents, name| {
            parents.into_iter().flat_map(|it| &it.children).filter(|it| it.name == name).collect()
        })
    }

    pub(super) fn get(&self, path: &str) -> Option<&Self> {
        self.all(path).into_iter().next()
    }

    /// Returns the text at `path`, which is empty if there is no such element.
    pub(super) fn text(&self, path: &str) -> &str {
        self.get(path).map_or("", |it| &it.text)
    }

    pub(super) fn object(&self, path: &str) -> Option<ManagedObject> {
        self.get(path).map(|it| ManagedObject { kind: it.kind.clone(), id: it.text.clone() })
    }
}

/// The failure of a call.
#[derive(Debug)]
pub(super) enum CallError {
    /// The server's fault, with its type and message.
    Fault(String, String),
    Other(SourceError),
}

impl CallError {
    pub(super) fn is_fault(&self, wanted: &str) -> bool {
        matches!(self, Self::Fault(kind, _) if kind.starts_with(wanted))
    }
}

impl From<SourceError> for CallError {
    fn from(error: SourceError) -> Self {
        Self::Other(error)
    }
}

impl From<CallError> for SourceError {
    fn from(error: CallError) -> Self {
        let is_passing = ["TaskInProgress", "HostNotConnected", "HostCommunication"];
        let is_passing = is_passing.iter().any(|kind| error.is_fault(kind));
        match error {
            CallError::Other(error) => error,
            CallError::Fault(kind, text) if is_passing => {
                Self::Unavailable(format!("{kind}: {text}"))
            }
            CallError::Fault(kind, text) => {
                Self::Refused(format!("vSphere answers {kind}: {text}"))
            }
        }
    }
}

/// A login.
#[derive(Clone)]
struct Session {
    cookie: String,
    /// The server's `ServiceContent`.
    services: Element,
}

pub(super) struct VsphereClient {
    agent: ureq::Agent,
    address: String,
    user: String,
    password: String,
    session: RefCell<Option<Session>>,
}

impl VsphereClient {
    pub(super) fn new(
        spec: &ImportSourceSpec,
        address: &DialAddress,
        password: &str,
    ) -> SourceResult<Self> {
        Ok(Self {
            agent: tls::agent(spec)?,
            address: address.to_string(),
            user: spec.user.clone(),
            // A secret that was read from a file ends with a line break.
            password: password.trim_end_matches(['\r', '\n']).to_owned(),
            session: RefCell::default(),
        })
    }

    fn failed(&self, error: &ureq::Error) -> SourceError {
        match tls::certificate_problem(error) {
            Some(problem) => {
                SourceError::Refused(format!("cannot trust {}: {problem}", self.address))
            }
            None => SourceError::Unavailable(format!("cannot reach {}: {error}", self.address)),
        }
    }

    /// Sends a request, and returns the response's element and new cookie.
    fn post(
        &self,
        cookie: &str,
        method: &str,
        this: &ManagedObject,
        arguments: &str,
    ) -> Result<(Element, Option<String>), CallError> {
        let body = format!(
            "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\
             <s:Envelope xmlns:s=\"http://schemas.xmlsoap.org/soap/envelope/\" xmlns:xsi=\"{SCHEMA_INSTANCE}\">\
             <s:Body><{method} xmlns=\"urn:vim25\">{}{arguments}</{method}></s:Body></s:Envelope>",
            this.element("_this")
        );
        let request = self.agent.post(format!("https://{}/sdk", self.address));
        let request = request.header("SOAPAction", SOAP_ACTION).header("cookie", cookie);
        let response = request.content_type("text/xml; charset=utf-8").send(body);
        let mut response = response.map_err(|error| self.failed(&error))?;
        let cookie = header(&response, "set-cookie").and_then(|it| it.split(';').next());
        let (cookie, status) = (cookie.map(str::to_owned), response.status());
        let text = response.body_mut().with_config().limit(RESPONSE_BYTES_MAX).read_to_string();
        let text = text.map_err(|error| self.failed(&error))?;
        let envelope = Document::parse(&text).map(|it| Element::of(it.root_element(), 0)).ok();
        let answer = envelope.and_then(|it| it.get("Body")?.children.first().cloned());
        let answer = answer.ok_or_else(|| self.unexpected(status, "the vSphere API"))?;
        if answer.name != "Fault" {
            return Ok((answer, cookie));
        }
        let detail = answer.get("detail").and_then(|it| it.children.first());
        let kind = detail.map_or("a fault", |it| it.name.trim_end_matches("Fault"));
        Err(CallError::Fault(kind.to_owned(), answer.text("faultstring").to_owned()))
    }

    fn unexpected(&self, status: StatusCode, subject: &str) -> SourceError {
        let text = format!("{} answers {status} for {subject}", self.address);
        if status.is_server_error() {
            SourceError::Unavailable(text)
        } else {
            SourceError::Refused(text)
        }
    }

    fn session(&self) -> SourceResult<Session> {
        if let Some(session) = self.session.borrow().clone() {
            return Ok(session);
        }
        let instance =
            ManagedObject { kind: "ServiceInstance".to_owned(), id: "ServiceInstance".to_owned() };
        let (answer, first) = self.post("", "RetrieveServiceContent", &instance, "")?;
        let services = answer.get("returnval").cloned().unwrap_or_default();
        let (user, password) = (escape(&self.user), escape(&self.password));
        let login = format!("<userName>{user}</userName><password>{password}</password>");
        let manager = service(&services, "sessionManager")?;
        let cookie =
            match self.post(first.as_deref().unwrap_or_default(), "Login", &manager, &login) {
                Err(error) if error.is_fault("InvalidLogin") => {
                    let Self { address, user, .. } = self;
                    return Err(SourceError::Refused(format!(
                        "{address} refuses the password of {user}"
                    )));
                }
                answer => answer?.1.or(first).unwrap_or_default(),
            };
        Ok(self.session.borrow_mut().insert(Session { cookie, services }).clone())
    }

    /// Calls `method` with `arguments` in XML. Logs in again if the session has expired.
    pub(super) fn call(
        &self,
        method: &str,
        this: &ManagedObject,
        arguments: &str,
    ) -> Result<Element, CallError> {
        let attempt = || {
            let (answer, _) = self.post(&self.session()?.cookie, method, this, arguments)?;
            // A query for properties reports its faults for each of them.
            match answer.get("returnval/objects/missingSet/fault/fault") {
                Some(fault) => Err(CallError::Fault(fault.kind.clone(), format!("in {method}"))),
                None => Ok(answer),
            }
        };
        match attempt() {
            Err(error) if error.is_fault("NotAuthenticated") => {
                self.session.take();
                attempt()
            }
            other => other,
        }
    }

    /// Like [`Self::call`], for a method that starts a task. Waits for its end.
    pub(super) fn task(&self, method: &str, this: &ManagedObject, arguments: &str) -> SourceResult {
        let task = self.call(method, this, arguments)?.object("returnval");
        let task = task.ok_or_else(|| SourceError::Refused(format!("{method} started no task")))?;
        let started = Instant::now();
        loop {
            let found = self.properties(&task, &["info"])?;
            match found.text("info/state") {
                "queued" | "running" if started.elapsed() > TASK_WAIT_MAX => {
                    return Err(SourceError::Unavailable(format!("{method} has not ended")));
                }
                "queued" | "running" => thread::sleep(TASK_POLL),
                "success" => return Ok(()),
                _ => {
                    let kind = found.get("info/error/fault").map(|fault| fault.kind.clone());
                    let text = found.text("info/error/localizedMessage").to_owned();
                    return Err(CallError::Fault(kind.unwrap_or_default(), text).into());
                }
            }
        }
    }

    /// Returns an element with a child for each of the properties at `paths` that is set.
    pub(super) fn properties(
        &self,
        object: &ManagedObject,
        paths: &[&str],
    ) -> SourceResult<Element> {
        let selection = format!("<objectSet>{}</objectSet>", object.element("obj"));
        let found = self.retrieve(&object.kind, paths, &selection)?.pop();
        found.map(|it| it.1).ok_or_else(|| SourceError::Refused(format!("{} is gone", object.id)))
    }

    /// Lists all objects of a type with their names.
    pub(super) fn names(&self, kind: &str) -> SourceResult<Vec<(String, ManagedObject)>> {
        let services = self.session()?.services;
        let root = service(&services, "rootFolder")?.element("container");
        let arguments = format!("{root}<type>{kind}</type><recursive>true</recursive>");
        let created =
            self.call("CreateContainerView", &service(&services, "viewManager")?, &arguments)?;
        let view = service(&created, "returnval")?;
        let selection = format!(
            "<objectSet>{}<skip>true</skip><selectSet xsi:type=\"TraversalSpec\">\
             <type>ContainerView</type><path>view</path></selectSet></objectSet>",
            view.element("obj")
        );
        let found = self.retrieve(kind, &["name"], &selection)?;
        self.call("DestroyView", &view, "")?;
        // vSphere escapes `%`, `/` and `\` in names.
        let name =
            |it: &Element| percent_decode_str(it.text("name")).decode_utf8_lossy().into_owned();
        Ok(found.into_iter().map(|(object, properties)| (name(&properties), object)).collect())
    }

    fn retrieve(
        &self,
        kind: &str,
        paths: &[&str],
        selection: &str,
    ) -> SourceResult<Vec<(ManagedObject, Element)>> {
        let collector = service(&self.session()?.services, "propertyCollector")?;
        let paths =
            String::from_iter(paths.iter().map(|path| format!("<pathSet>{path}</pathSet>")));
        let kind = escape(kind);
        let query = format!(
            "<specSet><propSet><type>{kind}</type>{paths}</propSet>{selection}</specSet><options/>"
        );
        let (mut page, mut found) =
            (self.call("RetrievePropertiesEx", &collector, &query)?, Vec::new());
        loop {
            for object in page.all("returnval/objects") {
                let named = |it: &Element| {
                    Some(Element { name: it.text("name").to_owned(), ..it.get("val")?.clone() })
                };
                let children = object.all("propSet").into_iter().filter_map(named).collect();
                found.extend(
                    object.object("obj").zip(Some(Element { children, ..Element::default() })),
                );
            }
            let token = match page.text("returnval/token") {
                "" => return Ok(found),
                token => format!("<token>{}</token>", escape(token)),
            };
            page = self.call("ContinueRetrievePropertiesEx", &collector, &token)?;
        }
    }

    /// Reads a `range` of a file such as `[datastore] mail/mail.vmdk`, or less at its end. Also returns
    /// the file's length.
    pub(super) fn read(
        &self,
        datacenter: &str,
        file: &str,
        range: Range<u64>,
    ) -> SourceResult<(Vec<u8>, u64)> {
        let parts = file.strip_prefix('[').and_then(|rest| rest.split_once("] "));
        let (datastore, path) =
            parts.ok_or_else(|| SourceError::Refused(format!("{file} is on no datastore")))?;
        let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
        let path = Vec::from_iter(path.split('/').map(encode)).join("/");
        let (datacenter, datastore) = (encode(datacenter), encode(datastore));
        let url = format!(
            "https://{}/folder/{path}?dcPath={datacenter}&dsName={datastore}",
            self.address
        );
        let request = self.agent.get(url).header("cookie", self.session()?.cookie);
        let response =
            request.header("range", format!("bytes={}-{}", range.start, range.end - 1)).call();
        let response = response.map_err(|error| self.failed(&error))?;
        // `bytes FIRST-LAST/LENGTH`; RFC 9110 section 14.4.
        let given = header(&response, "content-range").and_then(|it| it.strip_prefix("bytes "));
        let numbers = given.unwrap_or_default().split(['-', '/']).filter_map(|it| it.parse().ok());
        let announced = header(&response, "content-length").and_then(|it| it.parse::<u64>().ok());
        let len: u64 = match (response.status(), &Vec::from_iter(numbers)[..], announced) {
            (StatusCode::PARTIAL_CONTENT, &[first, _, len], _) if first == range.start => len,
            (StatusCode::OK, _, Some(len)) if range.start == 0 => len,
            (StatusCode::UNAUTHORIZED, ..) => {
                self.session.take();
                return Err(SourceError::Unavailable(format!("the login is not valid for {file}")));
            }
            (status, ..) => return Err(self.unexpected(status, file)),
        };
        let mut bytes = vec![0; range.end.min(len).saturating_sub(range.start) as usize];
        let read = response.into_body().into_reader().read_exact(&mut bytes);
        read.map(|()| (bytes, len)).map_err(|error| self.failed(&error.into()))
    }
}

impl Drop for VsphereClient {
    /// ESXi allows only a few hundred sessions.
    fn drop(&mut self) {
        if let Some(Session { cookie, services }) = self.session.take()
            && let Some(manager) = services.object("sessionManager")
        {
            let _ = self.post(&cookie, "Logout", &manager, "");
        }
    }
}

fn service(parent: &Element, name: &str) -> SourceResult<ManagedObject> {
    parent.object(name).ok_or_else(|| SourceError::Refused(format!("vSphere names no {name}")))
}

fn header<'a>(response: &'a Response<ureq::Body>, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}
