package example.synod.spring;

import example.synod.Scope;
import java.util.Collection;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.cache.Cache;
import org.springframework.cache.interceptor.CacheInterceptor;
import org.springframework.cache.interceptor.CacheOperation;
import org.springframework.cache.interceptor.CacheOperationInvocationContext;
import org.springframework.cache.interceptor.CacheResolver;
import org.springframework.cache.interceptor.CacheableOperation;
import org.springframework.cache.support.NoOpCache;

/**
 * Implements Spring's cache annotations so that a scope shares no uncommitted value.
 *
 * <p>{@code @Cacheable} bypasses the cache even for reads, because the work could change a cached object in place.
 * {@code @CachePut} evicts, because a rollback to a savepoint or a later write could make a deferred value wrong.
 */
final class ScopedCacheInterceptor extends CacheInterceptor {
    /** Takes the configuration of Spring's interceptor, which this one replaces. */
    ScopedCacheInterceptor(CacheInterceptor original, BeanFactory beans) {
        configure(original::getErrorHandler, original::getKeyGenerator, original::getCacheResolver, null);
        setCacheOperationSource(original.getCacheOperationSource());
        setBeanFactory(beans);
    }

    @Override
    protected Collection<? extends Cache> getCaches(
            CacheOperationInvocationContext<CacheOperation> context, CacheResolver resolver) {
        Collection<? extends Cache> caches = super.getCaches(context, resolver);
        Scope scope = Scope.current();
        if (scope == null) return caches;
        if (context.getOperation() instanceof CacheableOperation) {
            return caches.stream().map(cache -> new NoOpCache(cache.getName())).toList();
        }
        return caches.stream().map(cache -> new EvictingCache(cache, scope)).toList();
    }

    /** Turns each change into an eviction from the shared cache. */
    private final class EvictingCache extends NoOpCache {
        private final Cache shared;
        /** A method that returns a future adds to this on another thread. */
        private final List<Runnable> evictions = new CopyOnWriteArrayList<>();

        EvictingCache(Cache shared, Scope scope) {
            super(shared.getName());
            this.shared = shared;
            // Until the commit, another request can cache the old value again.
            scope.afterOutcome(outcome -> evictions.forEach(Runnable::run));
        }

        @Override
        public void put(Object key, Object value) {
            evict(key);
        }

        @Override
        public void evict(Object key) {
            runNowAndAfterScope(() -> doEvict(shared, key, true));
        }

        @Override
        public boolean evictIfPresent(Object key) {
            evict(key);
            return false;
        }

        @Override
        public void clear() {
            runNowAndAfterScope(() -> doClear(shared, true));
        }

        @Override
        public boolean invalidate() {
            clear();
            return false;
        }

        private void runNowAndAfterScope(Runnable eviction) {
            evictions.add(eviction);
            eviction.run();
        }
    }
}
