package entities;

import org.springframework.data.jpa.repository.JpaRepository;

public interface Baskets extends JpaRepository<Basket, Integer> {}
