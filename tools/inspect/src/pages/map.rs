//! The page map, which records the use of each page.
//!
//! The map is built by walking everything reachable from page 1. The walk also detects pages that
//! are referenced twice, unreferenced or unreadable.

use std::collections::BTreeMap;
use std::fmt;

use wallaby_wal::PageNumber;

use super::{
    BtreeKind, BtreePage, Cell, Column, DatabaseError, DatabaseHeader, Encoding, Pages,
    PayloadError, columns, u32_at, whole_payload,
};

/// The use of a page.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Role {
    /// A b-tree page, with the index of its tree in [`Map::trees`] and its page type.
    Btree(usize, BtreeKind),
    /// A freelist leaf page, whose contents are meaningless.
    FreeLeaf,
    /// A freelist trunk page, which lists other free pages.
    FreeTrunk,
    /// The lock-byte page, which is never written.
    LockByte,
    /// An overflow page, with the index of its tree and the page that contains the cell.
    Overflow(usize, PageNumber),
    /// A pointer-map page of an auto-vacuum database.
    PointerMap,
}

/// A b-tree.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Tree {
    /// The name of the table or index.
    pub name: String,
    /// The name of the associated table.
    pub table: String,
    /// The root page.
    pub root: PageNumber,
}

/// A structural inconsistency in a database.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Problem {
    /// The page on which the inconsistency was detected.
    pub page: u32,
    /// A description for the report.
    pub message: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "page {}: {}", self.page, self.message)
    }
}

/// The use of every page in a database.
#[derive(Clone, Debug)]
pub struct Map {
    /// The database header.
    pub header: DatabaseHeader,
    /// The b-tree of `sqlite_schema`, followed by the b-trees that it lists.
    pub trees: Vec<Tree>,
    /// The role of each page in use.
    pub roles: BTreeMap<PageNumber, Role>,
    /// The inconsistencies found. Empty for a valid database.
    pub problems: Vec<Problem>,
}

impl Map {
    /// The name of the tree that a page belongs to.
    #[must_use]
    pub fn owner(&self, page: PageNumber) -> Option<&str> {
        match self.roles.get(&page)? {
            Role::Btree(tree, _) | Role::Overflow(tree, _) => {
                self.trees.get(*tree).map(|tree| tree.name.as_str())
            }
            _ => None,
        }
    }

    /// Describes the use of a page.
    #[must_use]
    pub fn role_text(&self, page: PageNumber) -> String {
        match self.roles.get(&page) {
            None => "not used".to_owned(),
            Some(Role::Btree(_, kind)) => kind.to_string(),
            Some(Role::FreeLeaf) => "free".to_owned(),
            Some(Role::FreeTrunk) => "free trunk".to_owned(),
            Some(Role::LockByte) => "lock byte".to_owned(),
            Some(Role::Overflow(_, first)) => format!("overflow of {first}"),
            Some(Role::PointerMap) => "pointer map".to_owned(),
        }
    }

    /// The text encoding, defaulting to UTF-8.
    #[must_use]
    pub fn encoding(&self) -> Encoding {
        self.header.encoding.unwrap_or_default()
    }
}

/// Walks the whole database and builds its page map. Terminates even if the pages form cycles.
///
/// # Errors
///
/// Fails if page 1 is unreadable, has an invalid header, or specifies a different page size.
pub fn map(pages: &dyn Pages) -> Result<Map, DatabaseError> {
    let first = pages.page(PageNumber::FIRST)?;
    let header = DatabaseHeader::parse(&first)?;
    if header.page_size != pages.page_size() {
        return Err(DatabaseError::PageSizeMismatch {
            found: header.page_size,
            expected: pages.page_size(),
        });
    }
    let mut walk = Walk {
        pages,
        map: Map {
            header,
            trees: Vec::new(),
            roles: BTreeMap::new(),
            problems: Vec::new(),
        },
    };
    walk.fixed_pages();
    walk.freelist();
    walk.schema();
    walk.unused();
    Ok(walk.map)
}

struct Walk<'a> {
    pages: &'a dyn Pages,
    map: Map,
}

impl Walk<'_> {
    fn problem(&mut self, page: PageNumber, message: impl fmt::Display) {
        let page = page.number();
        let message = message.to_string();
        self.map.problems.push(Problem { page, message });
    }

    /// Assigns a role to a page that `from` references. Records a problem and returns `false` if
    /// the page does not exist or already has a role.
    fn assign_role(&mut self, from: PageNumber, page: PageNumber, role: Role) -> bool {
        if !self.pages.page_count().contains(page) {
            self.problem(from, format!("references nonexistent page {page}"));
            return false;
        }
        if let Some(other) = self.map.roles.get(&page) {
            let message = format!("references page {page}, which is already in use ({other:?})");
            self.problem(from, message);
            return false;
        }
        self.map.roles.insert(page, role);
        true
    }

    fn fixed_pages(&mut self) {
        let count = self.pages.page_count();
        let lock = self.pages.page_size().lock_byte_page();
        if count.contains(lock) {
            self.map.roles.insert(lock, Role::LockByte);
        }
        if self.map.header.largest_root == 0 {
            return;
        }
        for page in numbers(count.0) {
            if self.map.header.is_pointer_map(page) {
                self.map.roles.insert(page, Role::PointerMap);
            }
        }
    }

    fn freelist(&mut self) {
        let mut from = PageNumber::FIRST;
        let mut next = self.map.header.freelist;
        let mut found = 0_u32;
        while let Some(trunk) = next {
            if !self.assign_role(from, trunk, Role::FreeTrunk) {
                break;
            }
            found += 1;
            from = trunk;
            let image = match self.pages.page(trunk) {
                Ok(image) => image,
                Err(error) => {
                    self.problem(trunk, error);
                    break;
                }
            };
            next = u32_at(&image, 0).and_then(PageNumber::new);
            let leaves = u32_at(&image, 4).unwrap_or_default() as usize;
            if leaves > self.map.header.usable() / 4 - 2 {
                self.problem(trunk, format!("freelist leaf count {leaves} is too large"));
                continue;
            }
            for slot in 0..leaves {
                let leaf = u32_at(&image, 8 + 4 * slot).and_then(PageNumber::new);
                match leaf {
                    Some(leaf) if self.assign_role(trunk, leaf, Role::FreeLeaf) => found += 1,
                    Some(_) => {}
                    None => self.problem(trunk, "freelist contains page 0"),
                }
            }
        }
        let expected = self.map.header.free_pages;
        if expected != found {
            let message =
                format!("freelist has {found} pages, but the header specifies {expected}");
            self.problem(PageNumber::FIRST, message);
        }
    }

    /// Walks `sqlite_schema` and every b-tree that it lists.
    fn schema(&mut self) {
        self.map.trees.push(Tree {
            name: "sqlite_schema".to_owned(),
            table: "sqlite_schema".to_owned(),
            root: PageNumber::FIRST,
        });
        let mut rows = Vec::new();
        self.tree(0, |payload| rows.push(payload));
        for payload in rows {
            let columns = columns(&payload, self.map.encoding());
            match columns.as_deref() {
                Ok(
                    [
                        Column::Text(_),
                        Column::Text(name),
                        Column::Text(table),
                        Column::Integer(root),
                        ..,
                    ],
                ) => {
                    // Views and triggers have root page 0.
                    let root = u32::try_from(*root).ok().and_then(PageNumber::new);
                    if let Some(root) = root {
                        let name = name.clone();
                        let table = table.clone();
                        self.map.trees.push(Tree { name, table, root });
                        self.tree(self.map.trees.len() - 1, drop);
                    }
                }
                // The root of a view or a virtual table may be NULL.
                Ok([_, Column::Text(_), _, Column::Null, ..]) => {}
                Ok(_) => self.problem(PageNumber::FIRST, "malformed sqlite_schema row"),
                Err(message) => self.problem(PageNumber::FIRST, *message),
            }
        }
    }

    /// Walks a b-tree and passes each cell payload to `row`.
    fn tree(&mut self, tree: usize, mut row: impl FnMut(Vec<u8>)) {
        let root = self.map.trees[tree].root;
        let mut open = vec![(root, root)];
        while let Some((from, page)) = open.pop() {
            let is_new = !self.map.roles.contains_key(&page);
            if !is_new || !self.pages.page_count().contains(page) {
                // The claim fails and records the reason.
                self.assign_role(from, page, Role::FreeLeaf);
                continue;
            }
            let image = match self.pages.page(page) {
                Ok(image) => image,
                Err(error) => {
                    self.problem(from, error);
                    continue;
                }
            };
            let usable = self.map.header.usable();
            let parsed = match BtreePage::parse(page, &image, usable) {
                Ok(parsed) => parsed,
                Err(fault) => {
                    self.problem(page, fault);
                    continue;
                }
            };
            if !self.assign_role(from, page, Role::Btree(tree, parsed.kind)) {
                continue;
            }
            if let Err(fault) = parsed.free_bytes() {
                self.problem(page, fault);
            }
            let mut children = Vec::new();
            for cell in parsed.cells() {
                match cell {
                    Ok(cell) => {
                        children.extend(cell.left_child);
                        self.payload(tree, page, &parsed, &cell, &mut row);
                    }
                    Err(fault) => self.problem(page, fault),
                }
            }
            if parsed.kind.is_interior() {
                children.push(parsed.right_child.map_or(0, PageNumber::number));
            }
            for child in children.into_iter().rev() {
                match PageNumber::new(child) {
                    Some(child) => open.push((page, child)),
                    None => self.problem(page, "child pointer is 0"),
                }
            }
        }
    }

    fn payload(
        &mut self,
        tree: usize,
        page: PageNumber,
        parsed: &BtreePage<'_>,
        cell: &Cell,
        row: &mut impl FnMut(Vec<u8>),
    ) {
        if cell.payload_bytes.is_none() {
            return;
        }
        let pages = self.pages;
        let usable = self.map.header.usable();
        let visit = |next| {
            if self.assign_role(page, next, Role::Overflow(tree, page)) {
                Ok(())
            } else {
                Err(PayloadError::InvalidOverflowPage(next))
            }
        };
        match whole_payload(pages, usable, parsed, cell, visit) {
            Ok(payload) => {
                if let Err(message) = columns(&payload, self.map.encoding()) {
                    self.problem(page, format!("cell {}: {message}", cell.index));
                }
                row(payload);
            }
            Err(message) => self.problem(page, format!("cell {}: {message}", cell.index)),
        }
    }

    fn unused(&mut self) {
        let count = self.pages.page_count().0;
        let unused: Vec<PageNumber> = numbers(count)
            .filter(|page| !self.map.roles.contains_key(page))
            .collect();
        for page in unused {
            self.problem(page, "never used");
        }
    }
}

/// The pages from 1 to `count`.
fn numbers(count: u32) -> impl Iterator<Item = PageNumber> {
    (1..=count).filter_map(PageNumber::new)
}
