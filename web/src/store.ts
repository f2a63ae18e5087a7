// A value that several components share, and that outlives them.
import { useLayoutEffect, useState } from 'preact/hooks'

export class Store<T> {
  private readonly listeners = new Set<(value: T) => void>()

  constructor(private current: T) {}

  get value(): T {
    return this.current
  }

  set value(next: T) {
    this.current = next
    for (const listener of this.listeners) listener(next)
  }

  /** Returns the function that ends the subscription. */
  subscribe(listener: (value: T) => void): () => void {
    this.listeners.add(listener)
    listener(this.current)
    return () => void this.listeners.delete(listener)
  }
}

/** Returns the value, and renders the component again when it changes. */
export function useStore<T>(store: Store<T>): T {
  const [value, setValue] = useState(store.value)
  useLayoutEffect(() => store.subscribe(setValue), [store])
  return value
}
