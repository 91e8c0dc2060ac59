export type Method = (...args: unknown[]) => unknown;

/** The prototypes that declare each method that has been replaced. */
const replaced = new Map<string, WeakSet<object>>();

/**
 * For integrations: returns an object's method, bound to it, before the integration replaces it. An inherited method is
 * looked up at each call, so that a later patch of its class, as by a spy or a tracer, still takes effect.
 */
export function originalMethod<Target extends object, Name extends keyof Target>(
  target: Target,
  name: Name,
): Target[Name] {
  const own = Object.hasOwn(target, name) ? target[name] : undefined;
  const call = (...args: unknown[]) =>
    Reflect.apply(own ?? Object.getPrototypeOf(target)[name], target, args);
  return call as Target[Name];
}

/** Replaces a method once, in the prototype that declares it. A test's mock of the library may lack it. */
export function replaceMethod<Target extends object = object>(
  prototype: object | undefined,
  name: string,
  replacement: (target: Target, original: Method, args: unknown[]) => unknown,
): void {
  let owner = prototype;
  while (owner && !Object.hasOwn(owner, name)) owner = Object.getPrototypeOf(owner);
  const owners = replaced.get(name) ?? new WeakSet();
  if (!owner || isCovered(owner, owners)) return;
  const original = Reflect.get(owner, name);
  // A mock function has its own methods, which a replacement would hide.
  if (typeof original !== 'function' || 'mock' in original) return;
  replaced.set(name, owners.add(owner));
  Reflect.set(owner, name, function (this: Target, ...args: unknown[]) {
    return replacement(this, original, args);
  });
}

/** A tracer or a spy may have added the method to a subclass, where it calls the one that has been replaced. */
function isCovered(prototype: object | null, owners: WeakSet<object>): boolean {
  return prototype !== null && (owners.has(prototype) || isCovered(Object.getPrototypeOf(prototype), owners));
}

/** A package's exports. One that is a class has a `prototype` itself. */
type Exports = Record<string, { prototype?: object } | undefined> & { prototype?: object };

/** Returns a module that is installed beside this package. */
export function loadIfInstalled(name: string): Exports | undefined {
  try {
    return require(name);
  } catch (error) {
    if (Object(error).code === 'MODULE_NOT_FOUND') return undefined;
    throw error;
  }
}
