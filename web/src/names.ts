// Names of nodes. Most reports have only their numbers, but operators know their servers by host.
import type { Node } from './api'

let known: Node[] = []

/** Called before each rendering of the pages. */
export function setNodes(nodes: Node[]) {
  known = nodes
}

/** The nodes, for texts that depend on their number or state. */
export const allNodes = () => known

/** False with a single server: then nothing about standbys or load balancing applies. */
export const hasSeveralNodes = () => known.length > 1

/** Returns the name of a node, or its number if it is no longer configured. */
export function nameOf(id: number | string | null): string {
  return known.find((node) => `${node.id}` === `${id}`)?.name ?? `node ${id}`
}

/** Replaces the numbers of nodes in a sentence of the server with their names. */
export function withNames(text: string): string {
  return text.replace(/\bnode (\d+)\b/g, (_, id) => nameOf(id))
}
