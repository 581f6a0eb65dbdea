// Package network connects the containers of one host with each other, with the host and with other hosts' containers.
//
// On the host there is one bridge with the gateway's address, one nftables table
// (inet shoal-SCOPE) and, once the node has peers, one VXLAN device. A container
// has a network namespace, pinned by a bind mount, with one veth pair to the bridge.
// Each user-defined network with containers here has a bridge and a VXLAN device of its own,
// except macvlan and ipvlan networks: their containers have links on a parent link of the host.
//
// A network is a segment: slice is the default one, userNetwork one that the cluster described. fabric is
// what all of them share: rules, ports, namespaces, the way to other hosts. containers plugs containers
// into segments, and Host sets all of it up and hears what the cluster says.
//
// Each package below this one imports only those before it; integration/layout tests that.
//
//	statefile   keeps state in small files
//	namespace   runs code in network namespaces, and pins them
//	ipam        leases the addresses of a subnet
//	ports       keeps the ports at which the host answers for containers
//	links       makes bridges, and the links between them and containers
//	overlay     joins the networks of several hosts by VXLAN
//	tunnel      encrypts what the overlay sends
//	rules       makes the nftables table
//	forwarding  has the host forward containers' packets, and its own firewall let them pass
//
// On disk, below Config.Root:
//
//	endpoints/ID.json   one per container: what Connect made (see record)
//	subnet.json         this node's slice, as the cluster leased it
//	ipam.json           where the search for the next free address starts
//	forwarding6.json    the host's links that forward IPv6 only for containers
//	overlay.json        the last routes, forwards and user-defined networks, so that a
//	                    new agent replaces the rules of the one before without a gap
//
// and below Config.RunDir:
//
//	NAME                a pinned network namespace; NAME is random because a
//	                    namespace is made before it is known whose it will be
//
// Files are replaced atomically. Only subnet.json is synced: the others describe
// namespaces, which a reboot ends.
//
// Locks, in the order they are taken: that of a container's ID, fabric.kernel, one of the others, and that
// of the records or of one network last.
package network
