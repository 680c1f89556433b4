package com.example.bank;

import jakarta.persistence.LockModeType;
import java.util.Optional;
import org.springframework.data.jpa.repository.Lock;
import org.springframework.data.repository.Repository;

interface Accounts extends Repository<Account, Integer> {
    @Lock(LockModeType.PESSIMISTIC_WRITE)
    Optional<Account> findById(int id);
}
