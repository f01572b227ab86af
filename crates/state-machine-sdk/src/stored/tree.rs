//! A sorted map for millions of keys with small values: a B-tree. A clone is cheap, and later changes do not change it.

use std::ops::Bound;
use std::sync::Arc;

/// A node with so many entries is cut into two.
const FULL: usize = 64;

/// The map.
#[derive(Debug, Clone)]
pub struct Tree<V>(Arc<Node<V>>);

#[derive(Debug, Clone)]
enum Node<V> {
    Leaf(Row<V>),
    /// All keys of a child are smaller than the key that the next child has here, and none is smaller than its own. The key of the
    /// first child does not count.
    Branch(Row<Arc<Node<V>>>),
}

/// Keys in order. They lie in one piece of memory, because it would take most of the time to look for each of them elsewhere.
#[derive(Debug, Clone)]
struct Row<V> {
    keys: Vec<u8>,
    /// Where each key ends, and its value.
    entries: Vec<(u32, V)>,
}

impl<V> Default for Tree<V> {
    fn default() -> Self {
        Self(Arc::new(Node::Leaf(Row::new())))
    }
}

impl<V: Clone> Tree<V> {
    /// The value of a key.
    pub fn get(&self, key: &[u8]) -> Option<&V> {
        let (leaf, index) = self.seek(Bound::Included(key))?;
        (leaf.key(index) == key).then(|| &leaf.entries[index].1)
    }

    /// Sets the value of a key in this copy-on-write B-tree, or removes the key if `value` is `None`. Returns the previous value.
    /// Nodes that are shared with a clone of the tree are copied first. If the root becomes full, it is split, and the tree grows by
    /// one level.
    pub fn set(&mut self, key: &[u8], value: Option<V>) -> Option<V> {
        let root = Arc::make_mut(&mut self.0);
        let before = root.set(key, value);
        match root.len() {
            // A branch without children cannot be searched, so an empty root becomes an empty leaf.
            0 => *self = Self::default(),
            FULL.. => {
                let (first_key, second_half) = root.split_off_half();
                // The children of the new root, each with its smallest key.
                let mut halves = Row::new();
                // The old root, now the first half. A first child takes all keys below the second child, so its own key does not
                // matter.
                halves.insert(0, &[], std::mem::take(self).0);
                halves.insert(1, &first_key, Arc::new(second_half));
                self.0 = Arc::new(Node::Branch(halves));
            }
            _ => {}
        }
        before
    }

    /// The keys from this one on, in order. It searches the tree for the first key, and again only at the end of each leaf.
    pub fn from<'t>(
        &'t self,
        from: Bound<&[u8]>,
    ) -> impl Iterator<Item = (&'t [u8], &'t V)> + use<'t, V> {
        let mut next = self.seek(from);
        std::iter::from_fn(move || {
            let (mut leaf, mut index) = next.take()?;
            if index == leaf.entries.len() {
                (leaf, index) = self.seek(Bound::Excluded(leaf.key(index - 1)))?;
            }
            next = Some((leaf, index + 1));
            Some((leaf.key(index), &leaf.entries[index].1))
        })
    }

    /// The leaf with the first key from here on, and the index of that key in it.
    fn seek(&self, from: Bound<&[u8]>) -> Option<(&Row<V>, usize)> {
        self.0.first_not(&|key: &[u8]| match from {
            Bound::Unbounded => false,
            Bound::Included(from) => key < from,
            Bound::Excluded(from) => key <= from,
        })
    }
}

impl<V: Clone + PartialEq> PartialEq for Tree<V> {
    fn eq(&self, other: &Self) -> bool {
        self.from(Bound::Unbounded).eq(other.from(Bound::Unbounded))
    }
}

impl<V: Clone + Eq> Eq for Tree<V> {}

impl<V: Clone> Node<V> {
    fn len(&self) -> usize {
        match self {
            Self::Leaf(keys) => keys.entries.len(),
            Self::Branch(children) => children.entries.len(),
        }
    }

    /// Sets or removes (`None`) a key below this node of the B-tree, and returns the value that it had. A child that
    /// becomes empty is removed, and one that becomes full is split. For this node itself, the caller does that.
    fn set(&mut self, key: &[u8], value: Option<V>) -> Option<V> {
        match self {
            Self::Leaf(keys) => {
                // Where the key is, or where it would be inserted. `.1` of an entry is its value.
                let index = keys.partition_point(&|other: &[u8]| other < key);
                let is_there = index < keys.entries.len() && keys.key(index) == key;
                match value {
                    Some(value) if is_there => {
                        Some(std::mem::replace(&mut keys.entries[index].1, value))
                    }
                    Some(value) => {
                        keys.insert(index, key, value);
                        None
                    }
                    None => is_there.then(|| keys.remove(index)),
                }
            }
            Self::Branch(children) => {
                // The last child that begins at or before the key, or else the first one.
                let not_after = children.partition_point(&|first_key: &[u8]| first_key <= key);
                let index = not_after.saturating_sub(1);
                let child = Arc::make_mut(&mut children.entries[index].1);
                let before = child.set(key, value);
                match child.len() {
                    0 => drop(children.remove(index)),
                    FULL.. => {
                        let (first_key, second_half) = child.split_off_half();
                        children.insert(index + 1, &first_key, Arc::new(second_half));
                    }
                    _ => {}
                }
                before
            }
        }
    }

    /// Takes the second half away, and returns it with its first key.
    fn split_off_half(&mut self) -> (Vec<u8>, Self) {
        match self {
            Self::Leaf(keys) => {
                let half = keys.split_off_half();
                (half.key(0).to_vec(), Self::Leaf(half))
            }
            Self::Branch(children) => {
                let half = children.split_off_half();
                (half.key(0).to_vec(), Self::Branch(half))
            }
        }
    }

    /// The leaf and the index of the first key for which `is_before` is false. It is true for all keys before that one, and for none
    /// after it.
    fn first_not(&self, is_before: &impl Fn(&[u8]) -> bool) -> Option<(&Row<V>, usize)> {
        match self {
            Self::Leaf(keys) => {
                let index = keys.partition_point(is_before);
                (index < keys.entries.len()).then_some((keys, index))
            }
            Self::Branch(children) => {
                let index = children.partition_point(is_before).saturating_sub(1);
                let mut children = children.entries[index..].iter();
                children.find_map(|(_, child)| child.first_not(is_before))
            }
        }
    }
}

impl<V> Row<V> {
    const fn new() -> Self {
        Self {
            keys: Vec::new(),
            entries: Vec::new(),
        }
    }

    fn begin(&self, index: usize) -> usize {
        match index {
            0 => 0,
            _ => self.entries[index - 1].0 as usize,
        }
    }

    fn key(&self, index: usize) -> &[u8] {
        &self.keys[self.begin(index)..self.entries[index].0 as usize]
    }

    /// For how many keys `is_before` is true. They are the first ones.
    fn partition_point(&self, is_before: &impl Fn(&[u8]) -> bool) -> usize {
        let (mut least, mut most) = (0, self.entries.len());
        while least < most {
            let middle = usize::midpoint(least, most);
            if is_before(self.key(middle)) {
                least = middle + 1;
            } else {
                most = middle;
            }
        }
        least
    }

    fn insert(&mut self, index: usize, key: &[u8], value: V) {
        let begin = self.begin(index);
        self.keys.splice(begin..begin, key.iter().copied());
        self.entries.insert(index, (begin as u32, value));
        for (end, _) in &mut self.entries[index..] {
            *end += key.len() as u32;
        }
    }

    fn remove(&mut self, index: usize) -> V {
        let begin = self.begin(index);
        let (end, value) = self.entries.remove(index);
        self.keys.drain(begin..end as usize);
        for (later, _) in &mut self.entries[index..] {
            *later -= end - begin as u32;
        }
        // Otherwise a few keys that stay could hold the memory of all that have gone.
        if self.entries.len() < self.entries.capacity() / 4 {
            self.entries.shrink_to(2 * self.entries.len());
            self.keys.shrink_to(2 * self.keys.len());
        }
        value
    }

    /// Takes the second half away.
    fn split_off_half(&mut self) -> Self {
        let index = self.entries.len() / 2;
        let begin = self.begin(index);
        let mut half = Self {
            keys: self.keys.split_off(begin),
            entries: self.entries.split_off(index),
        };
        for (end, _) in &mut half.entries {
            *end -= begin as u32;
        }
        half
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// The bytes of all keys and entries, and of the room for more of them.
    fn memory<V>(node: &Node<V>) -> usize {
        fn of<V>(row: &Row<V>) -> usize {
            row.keys.capacity() + row.entries.capacity() * size_of::<(u32, V)>()
        }
        match node {
            Node::Leaf(keys) => of(keys),
            Node::Branch(children) => {
                let below = children.entries.iter().map(|(_, child)| memory(child));
                of(children) + below.sum::<usize>()
            }
        }
    }

    #[test]
    fn keys_that_are_removed_give_their_memory_back() {
        const STAY: u32 = 1000;
        let mut tree = Tree::default();
        for number in 0..32 * STAY {
            tree.set(&number.to_be_bytes(), Some([0_u8; 16]));
        }
        for number in (0..32 * STAY).filter(|number| number % 32 > 0) {
            tree.set(&number.to_be_bytes(), None);
        }
        let bytes = memory(&tree.0) / STAY as usize;
        assert!(bytes < 150, "{bytes} for each key");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        /// Thousands of keys come and go, in order or not, so that nodes are cut and vanish on three levels.
        #[test]
        fn it_has_what_a_map_has_and_a_clone_keeps_what_it_had(
            steps in prop::collection::vec((0..9000_u32, 0..4000_u32, any::<bool>(), any::<bool>()), 1..12),
        ) {
            let (mut tree, mut map) = (Tree::default(), BTreeMap::new());
            for (first, count, is_in_order, is_set) in steps {
                let (clone, before) = (tree.clone(), map.clone());
                for number in 0..count {
                    let number = if is_in_order { first + number } else { (first + number * 7919) % 9000 };
                    // Some keys begin others.
                    let key = number.to_string().into_bytes();
                    let value = is_set.then_some(first);
                    let old = match value {
                        Some(value) => map.insert(key.clone(), value),
                        None => map.remove(&key),
                    };
                    prop_assert_eq!(tree.set(&key, value), old);
                }
                for (tree, map) in [(&clone, &before), (&tree, &map)] {
                    let all = tree.from(Bound::Unbounded).map(|(key, value)| (key.to_vec(), *value));
                    prop_assert!(all.eq(map.clone()));
                }
                for key in [&b""[..], b"5", b"77", b"4999", b"9"] {
                    prop_assert_eq!(tree.get(key), map.get(key));
                    for from in [Bound::Included(key), Bound::Excluded(key)] {
                        let next = map.range::<[u8], _>((from, Bound::Unbounded)).next();
                        let next = next.map(|(key, value)| (&key[..], value));
                        prop_assert_eq!(tree.from(from).next(), next);
                    }
                }
            }
        }
    }
}
